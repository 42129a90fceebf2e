"""The cells of the grid."""

import itertools
import random
from typing import NamedTuple

OPEN_PATHS = {
    "pages+sockets": ["/socket"],
    "pages+polls": ["/poll"],
    "pages+tickers": ["/ticker"],
    "pages+post-subscriptions": ["/subscribe"],
    "pages+downloads": ["/download"],
    "pages+all-kinds": ["/socket", "/poll", "/ticker", "/subscribe", "/download"],
}
"""The requests that stay open beside the pages, and cost their replica nothing."""

TRAFFIC = ["pages", *OPEN_PATHS, "images", "tokens-post", "tokens-get", "tokens-grpc", "tokens+quick"]

FILES = ["no-files", "files"]
"""Whether a client fetches four static files after each page, as a browser does."""

KEYS = ["none", "some-ids", "unique-ids", "users", "hot-key", "sticky"]

HARMLESS_FAULTS = ["healthy", "broken-page", "rate-limited-client"]
"""With these, every replica can serve every request that counts."""

ERROR_FAULTS = ["blip", "one-500", "one-500-but-static", "two-500"]
STUCK_FAULTS = ["one-stuck", "one-stuck-but-static", "two-stuck"]
FAULTS = [*HARMLESS_FAULTS, *ERROR_FAULTS, *STUCK_FAULTS, "blocking-request"]
FLEETS = ["three", "three+add", "three+changes", "primary+backup", "two+backup"]


class Cell(NamedTuple):
    traffic: str
    keys: str
    fault: str
    pool: str
    files: str = "no-files"

    def __str__(self):
        return " ".join(self)

    def make_rng(self, purpose, seed, *details):
        """Return random numbers that do not depend on `files`, so that both variants get the same pages."""
        parts = purpose, seed, self.traffic, self.keys, self.fault, self.pool, *details
        return random.Random(" ".join(map(str, parts)))

    @property
    def has_pages(self):
        return self.traffic.startswith("pages")

    @property
    def has_tokens(self):
        return self.traffic.startswith("tokens")

    @property
    def has_slow_reads(self):
        return self.traffic == "slow-reads"

    @property
    def replicas(self):
        return {"two": 2, "primary+backup": 2, "three+backup": 4}.get(self.pool, 3)

    @property
    def backup(self):
        """The number of the replica with weight 0, or None."""
        return self.replicas if self.pool.endswith("backup") else None

    @property
    def sick_replicas(self):
        return {"one": 1, "two": 2}.get(self.fault.partition("-")[0], 0)

    @property
    def is_meaningful(self):
        if self.sick_replicas == self.replicas:
            return False

        if not self.has_pages and (self.files == "files" or self.fault == "one-stuck-but-static"):
            return False
        if self.traffic == "images" and self.fault == "one-500-but-static":
            return False

        # A change would replace the sick replica, and a kill rightly ends its streams.
        if self.pool == "three+changes":
            return self.fault in HARMLESS_FAULTS and not self.has_tokens

        # A sticky client waits a minute for a stuck replica on purpose, because its session may be there.
        return not (self.keys == "sticky" and self.fault in STUCK_FAULTS)


SLOW_READS = Cell("slow-reads", "none", "healthy", "two")
"""Bursts of slow reads, which queue on servers with one thread. This cell follows the sample of each seed."""


def sample_cells(seed, count, only=()):
    """Return up to `count` cells that have all the values in `only`."""
    cells = itertools.starmap(Cell, itertools.product(TRAFFIC, KEYS, FAULTS, FLEETS, FILES))
    cells = [cell for cell in cells if cell.is_meaningful and set(only) <= set(cell)]
    return random.Random(seed).sample(cells, min(count, len(cells)))
