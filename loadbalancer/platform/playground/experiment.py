"""The coursework's experiment A-1: send 10,000 requests with random IDs, and count them by replica."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Literal

from loadbalancer.admin.endpoints.ring import MAX_LISTED_ARCS
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.playground.choices import get_choice_name
from loadbalancer.platform.playground.faults import Fault
from loadbalancer.platform.playground.story import Step
from loadbalancer.platform.playground.traffic import TrafficGenerator
from loadbalancer.routing.arcs import Arc, walk_arcs
from loadbalancer.routing.policy_table import describe_policy
from loadbalancer.routing.ring import Ring
from loadbalancer.routing.weighted_ring import WeightedRing
from loadbalancer.util.clock_and_random import new_rng
from loadbalancer.util.tasks import collect_gradually

REQUESTS = 10_000

CONCURRENCY = 50
"""The load bound acts only on requests that overlap. Many more would slow the page down."""

UNWATCHED_SLEEP_SECONDS = 0.2

REQUEST_IDS = range(100_000, 1_000_000)
"""The coursework's IDs have six digits."""


@dataclass(slots=True)
class ReplicaResult:
    """One replica's part in an experiment.

    Args:
        number: The ring number, or None if the replica was not in the pool at the start.
        share: Its fraction of the ring's slots at the start, or None if it was on no ring.
        weight: Its weight at the start, or 1 if that had no effect on the routing.
    """

    hostname: str
    number: int | None = None
    fault: Fault | None = None
    share: float | None = None
    requests: int = 0
    weight: int = 1


@dataclass(frozen=True, slots=True)
class RingPicture:
    """What the page needs to draw a ring. `arcs` is empty if there are too many."""

    name: str
    slots: int
    virtual_servers: int
    arcs: list[Arc]


class Experiment:
    """One run, with the settings and the replicas that were in effect at its start.

    Args:
        number: Counts the runs from 1.
        faults: The fault of each broken replica, by hostname.
    """

    def __init__(self, number: int, controller: ServiceController, faults: Mapping[str, Fault]) -> None:
        self.number = number
        self._publisher = controller.pool.publisher
        self._snapshot = controller.pool.snapshot
        self.options = controller.published.settings
        self._picture: RingPicture | None = None
        self._replicas = {
            replica.hostname: ReplicaResult(replica.hostname, replica.number, faults.get(replica.hostname))
            for replica in controller.pool.replica_set.members()
        }

        uses_weights = describe_policy(self.options.policy).uses_weights
        if self._snapshot.ring is not None:
            uses_weights = isinstance(self._snapshot.ring, WeightedRing)

        for upstream in self._snapshot.upstreams:
            if upstream.hostname in self._replicas and (uses_weights or upstream.weight == 0):
                self._replicas[upstream.hostname].weight = upstream.weight

        self._state: Literal["running", "done", "stopped"] = "running"
        self._sent = self._completed = self._failed = 0
        self._has_rotation_changed = False

    @property
    def is_running(self) -> bool:
        return self._state == "running"

    async def run(self, traffic: TrafficGenerator, is_watched: Callable[[], bool]) -> None:
        """Send the requests, but none while `is_watched` returns false."""
        rng = new_rng()

        async def run_client() -> None:
            while self.is_running and self._sent < REQUESTS:
                # The page may have closed, or this very load may be delaying its polls. Waiting suits both.
                if not is_watched():
                    await asyncio.sleep(UNWATCHED_SLEEP_SECONDS)
                    continue

                self._sent += 1
                self._count(*await traffic.fetch(str(rng.choice(REQUEST_IDS))))

        try:
            if (ring := self._snapshot.ring) is not None and ring.numbers:
                await self._measure_ring(ring)

            async with asyncio.TaskGroup() as clients:
                for _ in range(CONCURRENCY):
                    clients.create_task(run_client())
        finally:
            self._state = "done" if self._completed == REQUESTS else "stopped"

    def stop(self) -> None:
        """Send no more requests. Those in flight continue, because abandoning them would cause penalties."""
        if self.is_running:
            self._state = "stopped"

    async def _measure_ring(self, ring: Ring) -> None:
        *_, slots = await collect_gradually(ring.count_slots())
        for replica in self._replicas.values():
            if replica.number is not None and replica.number in slots:
                replica.share = slots[replica.number] / ring.slots

        is_small = len(ring.numbers) * ring.virtual_servers <= MAX_LISTED_ARCS
        arcs = list(walk_arcs(ring, 0)) if is_small else []
        self._picture = RingPicture(ring.preset.name, ring.slots, ring.virtual_servers, arcs)

    def _count(self, status: int, hostname: str | None) -> None:
        self._completed += 1
        if status != 200:
            self._failed += 1
        if hostname is not None:
            self._replicas.setdefault(hostname, ReplicaResult(hostname)).requests += 1

        if self._publisher.snapshot.upstreams != self._snapshot.upstreams:
            self._has_rotation_changed = True

    def describe(self) -> dict[str, object]:
        options = self.options
        return {
            "number": self.number,
            "state": self._state,
            "policy": get_choice_name(options.policy),
            "load_factor": options.load_factor,
            "hash_on": options.hash_on,
            "hedging": options.hedge_after > 0,
            "ring": self._picture,
            "replicas": list(self._replicas.values()),
            "total": REQUESTS,
            "completed": self._completed,
            "failed": self._failed,
            "has_rotation_changed": self._has_rotation_changed,
        }

    def summarize(self) -> Step:
        """Return the sentence for a run that has ended."""
        is_done = self._state == "done"
        text = f"Run {self.number} {'ended' if is_done else 'stopped'} after {self._completed:,} requests"
        if self._failed:
            text += f", of which {self._failed:,} failed"

        busiest = max(self._replicas.values(), key=lambda replica: replica.requests, default=None)
        if busiest is not None and busiest.requests:
            text += f". The busiest replica got {100 * busiest.requests / self._completed:.1f} %"

        return Step("experiment", "busy" if is_done and not self._failed else "warn", f"{text}.")
