"""Changes a replica's status at random, as `STATUS_SEED` requests."""

import asyncio
import random
from collections.abc import Iterator
from contextlib import suppress

from server.replicated.fault_injection import CUT_OFF, OFFLINE, STATUSES, is_last_serving
from server.replicated.service import ReplicaNotReadyError, ReplicatedService

RANDOM_STATUSES = tuple(status for status in STATUSES if status != CUT_OFF)
MIN_STATUS_SECONDS, MAX_STATUS_SECONDS = 2.0, 6.0
"""How long a status lasts. The load balancer needs a heartbeat to notice it."""


def draw_statuses(seed: int, hostname: str) -> Iterator[tuple[float, str]]:
    """Yield the seconds until a replica's next change, and the status. Each name gives its own series."""
    rng = random.Random(f"{seed} {hostname}")
    while True:
        yield rng.uniform(MIN_STATUS_SECONDS, MAX_STATUS_SECONDS), rng.choice(RANDOM_STATUSES)


async def change_statuses(service: ReplicatedService, seed: int) -> None:
    """Give this replica one random status after another, until cancelled.

    A replica skips a draw while it is cut off, and does not go offline if it finds that no other one serves.
    """
    for seconds, status in draw_statuses(seed, service.server_id):
        await asyncio.sleep(seconds)

        with suppress(ReplicaNotReadyError):
            node = service.joined_node
            if status == OFFLINE and is_last_serving(service.server_id, await service.query_statuses()):
                continue

            # A partition lasts until the user who has made it heals it.
            if node.status != CUT_OFF:
                node.status = status
