"""The grid's second half: passing faults for which no replica is to blame.

The first half rewards a load balancer that ejects early. This one shows what a false suspicion costs. Its
reference is to do nothing: the same load balancer and options, with `eject-after = 0`.
"""

import itertools
import math
import random
from collections import Counter
from dataclasses import astuple, dataclass

from tests.support.fleet.fakes import advance_time, now
from tests.support.grid.cells import FILES, Cell
from tests.support.grid.measurement import MARGIN, run_product
from tests.support.grid.replicas import count_slots
from tests.support.grid.visitors import FAULT_AT, Request, Visitors

TRAFFIC = ["pages", "images", "tokens-post"]
KEYS = ["none", "users", "sticky"]
FAULT_SECONDS = {
    "outage-2s": 2,
    "outage-15s": 15,
    "crawler": 2,
    "broken-widget": 20,
    "hanging-page": 30,
    "shed-burst": 3,
}

FLEETS = ["three", "primary+backup", "three+backup"]
"""The backup of three primaries is too small for all their traffic."""

PROFILES = ["defaults", "model-server-guide", "early-ejection", "retries"]
"""The sets of options that the manual recommends."""

VALUES = [*TRAFFIC, *KEYS, *FAULT_SECONDS, *FLEETS, *PROFILES]

RECOVERY_SECONDS = 5
"""A request is *late* if it is sent at least this long after the end of the fault."""

CRAWLER_RATE, WIDGET_RATE, HANGING_PAGE_RATE, BURST_FACTOR = 25, 2, 2, 5


def make_settings(cell, profile):
    return {
        "defaults": {},
        "model-server-guide": {"max-concurrency": count_slots(cell), "queue-timeout": 30, "eject-time": 60},
        "early-ejection": {"eject-after": 2, "eject-time": 30},
        "retries": {"retry-on": "500"},
    }[profile]


def sample_cells(seed, count, only=()):
    """Return up to `count` pairs of a cell and a profile that have all the values in `only`."""
    rows = itertools.product(TRAFFIC, KEYS, FAULT_SECONDS, FLEETS, FILES, PROFILES)
    pairs = [(Cell(*row[:-1]), row[-1]) for row in rows if set(only) <= set(row)]
    pairs = [(cell, profile) for cell, profile in pairs if cell.is_meaningful]
    return random.Random(seed).sample(pairs, min(count, len(pairs)))


@dataclass(frozen=True)
class Costs:
    """`moved` counts the keys or sticky clients that another replica has served since the fault began."""

    sent: int
    lost: int
    moved: int
    sent_late: int
    lost_late: int
    moved_late: int
    repeated: int

    def __str__(self):
        return (
            f"lost {self.lost} of {self.sent}, repeated {self.repeated} and moved {self.moved}; "
            f"after the fault, lost {self.lost_late} of {self.sent_late} and moved {self.moved_late}"
        )


def sum_costs(costs):
    return Costs(*map(sum, zip(*map(astuple, costs), strict=True)))


@dataclass(frozen=True)
class BlamelessMeasurement:
    cell: Cell
    profile: str
    costs: Costs
    reference: Costs
    violations: list[str]

    @property
    def is_behind(self):
        return self.costs.lost_late > self.reference.lost_late + MARGIN * self.costs.sent_late

    @property
    def is_wasteful(self):
        return self.costs.repeated > self.reference.repeated + MARGIN * self.costs.sent

    def __str__(self):
        return f"{self.cell} {self.profile}\n    {self.costs}\n    the reference {self.reference}"


class BlamelessVisitors(Visitors):
    """The requests of the crawlers, the widget and the burst are the fault, so they do not count."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._fault_at = self._late_at = math.inf
        self._late_outcomes = Counter()
        self._homes = {user: set() for user in self._users}
        """The replicas that have served each user before the fault."""
        self._moved, self._moved_late = set(), set()

    @property
    def costs(self):
        late = self._late_outcomes
        moved, moved_late = len(self._moved), len(self._moved_late)
        return Costs(self.sent, self.lost, moved, late.total(), late[False], moved_late, self.repeated)

    async def _start_fault(self, group):
        await advance_time(FAULT_AT)
        seconds = FAULT_SECONDS[self._cell.fault]
        self._fault_at, self._late_at = now(), now() + seconds + RECOVERY_SECONDS

        async def send(rate, make_request):
            for number in range(int(rate * seconds)):
                group.create_task(self._send(make_request(f"stranger{number}")))
                await advance_time(1 / rate)

        match self._cell.fault:
            case "crawler":
                await send(CRAWLER_RATE, lambda stranger: Request("GET", "/broken", user=stranger))
            case "hanging-page":
                await send(HANGING_PAGE_RATE, lambda stranger: Request("GET", "/hanging", user=stranger))
            case "broken-widget":
                user = self._users[1]
                await send(
                    WIDGET_RATE, lambda _: Request("GET", "/broken", user=user, key=self._make_key(user))
                )
            case "shed-burst":
                self._set_fault("shedding")
                await send(BURST_FACTOR * self._compute_rate(), self._make_request)
            case _:
                self._set_fault("500")
                await advance_time(seconds)
        self._set_fault(None)

    def _set_fault(self, fault):
        for replica in self._replicas.values():
            replica.fault = fault

    async def _count(self, request):
        sent_at = now()
        call = await super()._count(request)

        if sent_at >= self._late_at:
            self._late_outcomes[call.is_served] += 1
        if call.is_served and self._cell.keys != "none":
            self._record_visit(request.user, call.replica, sent_at)

    def _record_visit(self, user, replica, sent_at):
        homes = self._homes[user]
        if sent_at < self._fault_at:
            homes.add(replica)
        elif homes and replica not in homes:
            self._moved.add(user)
            if sent_at >= self._late_at:
                self._moved_late.add(user)


def run_cell(cell, profile, seed, policy="consistent-hash", settings=None):
    """Return the `Costs` and the violations. `settings` take precedence over those of the profile."""
    settings = make_settings(cell, profile) | (settings or {})
    visitors, product = run_product(cell, seed, policy, settings, BlamelessVisitors)
    return visitors.costs, product.violations


def measure(cell, profile, seed, policy="consistent-hash", settings=None):
    costs, violations = run_cell(cell, profile, seed, policy, settings)
    reference, _ = run_cell(cell, profile, seed, policy, {"eject-after": 0})
    return BlamelessMeasurement(cell, profile, costs, reference, violations)
