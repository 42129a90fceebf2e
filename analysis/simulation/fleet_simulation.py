"""Discrete-event queueing simulation of a fleet, using the load balancer's own routing code.

The events are request arrivals and completions. On arrival, a policy from `loadbalancer.routing` picks an
upstream. Each replica serves a limited number of requests concurrently and queues the rest in FIFO order. A
request's completion time is therefore known on arrival, and only completions need a priority queue. When a
replica joins or leaves, a new snapshot is built, as in the load balancer, and in-flight requests finish
normally.
"""

import math
import random
from collections.abc import Iterable
from dataclasses import dataclass
from heapq import heapreplace

import numpy as np

from analysis.simulation.calendar_queue import CalendarQueue
from analysis.simulation.fleet_requests import RequestBatch
from analysis.simulation.fleet_stats import FleetStats, moved_key_fractions
from loadbalancer.fleet.rules.names import lowest_free_number
from loadbalancer.routing.ring import MAX_NUMBER, RingFullError, capacity
from loadbalancer.routing.snapshot import Snapshot, snapshot_maker
from loadbalancer.routing.upstream import Upstream

KEY_SAMPLE_SIZE = 20_000
"""Number of keys that are sampled to measure how many move to another replica when the hash ring changes."""


class FleetSimulationError(ValueError):
    """The fleet cannot be simulated, for example because it has too many replicas or no replica is left."""


@dataclass(frozen=True)
class MembershipChange:
    """A scheduled event in which a replica joins or leaves the simulated fleet.

    Args:
        at: Time in seconds.
        kind: `join` or `leave`.
        hostname: The replica that leaves, or empty to choose one at random.
    """

    at: float
    kind: str
    hostname: str = ""


@dataclass(frozen=True)
class FleetSimulationSettings:
    """Configuration of a simulated fleet. `policy`, `ring` and `load_factor` match the load balancer's
    options.

    Args:
        replicas: Initial number of replicas.
        concurrency: Concurrent requests per replica, or 0 for no limit.
        weights: Replica weights, assigned cyclically. If empty, every weight is 1.
        slow: Number of slow replicas, counted from the first.
        slow_factor: Service time multiplier of the slow replicas.
        seed: Seed for the policy's random choices.
    """

    replicas: int
    policy: str = "consistent-hash"
    ring: str = "default"
    load_factor: float = 1.25
    concurrency: int = 1
    weights: tuple[int, ...] = ()
    slow: int = 0
    slow_factor: float = 10.0
    changes: tuple[MembershipChange, ...] = ()
    seed: int = 1


class FleetSimulation:
    """Simulates requests on one fleet. Replicas are named `Server-1`, `Server-2` and so on, in join order.

    Raises:
        FleetSimulationError: The load balancer does not support the given settings.
    """

    def __init__(self, settings: FleetSimulationSettings) -> None:
        self._settings = settings
        self._rng = random.Random(settings.seed)
        self._now = 0.0
        """The current simulated time in seconds, which latency-aware policies use as their clock."""
        try:
            self._make_snapshot = snapshot_maker(
                settings.policy,
                settings.ring,
                settings.load_factor,
                random.Random(settings.seed + 1),
                clock=lambda: self._now,
            )
        except ValueError as error:
            raise FleetSimulationError(str(error)) from None
        self._max_replicas = capacity(settings.ring) if settings.policy == "consistent-hash" else MAX_NUMBER
        self._indexes: dict[Upstream, int] = {}
        """Maps each upstream to its replica index, which counts replicas in join order.

        Entries are never removed.
        """
        self._index_by_number = [0] * (MAX_NUMBER + 1)
        """For each member number on the hash ring, the index of the replica that currently has that number.
        """
        self._free_at: list[list[float]] = []
        """For each replica index, a heap of the times at which its concurrency slots become free."""
        self._upstreams: list[Upstream] = []
        """The upstreams in rotation, in the order of their ring numbers."""
        self._stats = FleetStats()
        self._completions = CalendarQueue()
        for _ in range(settings.replicas):
            self._add_replica()
        self._snapshot = self._build_snapshot()

    def run(self, batches: Iterable[RequestBatch]) -> FleetStats:
        """Simulate all requests and return the statistics."""
        pending = sorted(self._settings.changes, key=lambda change: change.at)
        first, last = None, 0.0
        for batch in batches:
            first = batch.times[0] if first is None else first
            last = batch.times[-1]
            while pending and pending[0].at <= last:
                index = int(np.searchsorted(batch.times, pending[0].at))
                self._process_batch(_slice_batch(batch, 0, index))
                batch = _slice_batch(batch, index, len(batch.times))
                self._apply_change(pending.pop(0))
            self._process_batch(batch)
        end = self._completions.latest_time
        for change in pending:
            self._apply_change(change)
        self._completions.advance_to(math.inf)
        self._stats.finish(first or 0.0, last, max(end, last), [member.hostname for member in self._indexes])
        return self._stats

    # Requests

    def _process_batch(self, batch: RequestBatch) -> None:
        """Route each request of a batch and record its latency.

        Requests that ended before it are released first.
        """
        advance_to, add, next_end = self._completions.advance_to, self._completions.add, -math.inf
        indexes = self._index_by_number
        pick = self._snapshot.policy.pick  # No upstream is full or has a share below 1 here.
        slow, factor, concurrency = (
            self._settings.slow,
            self._settings.slow_factor,
            self._settings.concurrency,
        )
        latencies, chosen, in_flight = [], [], []
        for now, key, seconds in zip(batch.times, batch.keys, batch.seconds, strict=True):
            if next_end <= now:
                next_end = advance_to(now)
            self._now = now
            upstream = pick(key)
            if upstream is None:
                raise FleetSimulationError(f"no replica is left for the request at {now:g} s")
            index = indexes[upstream.number]
            if index < slow:
                seconds *= factor
            if concurrency:
                free = self._free_at[index]
                end = (free[0] if free[0] > now else now) + seconds
                heapreplace(free, end)
            else:
                end = now + seconds
            in_flight.append(upstream.in_flight)
            upstream.acquire()
            add((end, index, upstream, end - now))
            if end < next_end:
                next_end = end
            latencies.append(end - now)
            chosen.append(index)
        if latencies:
            busy_seconds = np.where(np.asarray(chosen) < slow, factor, 1.0) * batch.seconds
            self._stats.add_batch(latencies, chosen, in_flight, float(busy_seconds.sum()))

    # Membership changes

    def _add_replica(self) -> Upstream:
        """Add a replica with the lowest free ring number, as the real fleet does."""
        settings, index = self._settings, len(self._indexes)
        if len(self._upstreams) >= self._max_replicas:
            raise FleetSimulationError(
                f"the ring {settings.ring!r} has room for {self._max_replicas:,} replicas: "
                "choose fewer replicas or another --policy"
                if settings.policy == "consistent-hash"
                else f"there are numbers for {self._max_replicas:,} replicas only"
            )
        number = (
            index + 1
            if index < settings.replicas
            else lowest_free_number({member.number for member in self._upstreams})
        )
        weight = settings.weights[index % len(settings.weights)] if settings.weights else 1
        upstream = Upstream(f"Server-{index + 1}", number, "simulated", number, weight)
        self._indexes[upstream] = index
        self._index_by_number[number] = index
        self._free_at.append([0.0] * settings.concurrency)
        self._upstreams.append(upstream)
        return upstream

    def _apply_change(self, change: MembershipChange) -> None:
        """Add or remove a replica, and record the fraction of sampled keys that move to another replica."""
        self._completions.advance_to(change.at)
        before = self._sample_key_owners()
        if change.kind == "join":
            changed = self._add_replica()
        else:
            changed = self._choose_leaving(change.hostname)
            self._upstreams.remove(changed)
        self._upstreams.sort(key=lambda upstream: upstream.number)
        self._snapshot = self._build_snapshot()
        share, between = (
            moved_key_fractions(before, self._sample_key_owners(), changed) if before else (None, None)
        )
        self._stats.changes.append(
            {
                "at": change.at,
                "kind": change.kind,
                "hostname": changed.hostname,
                "replicas": len(self._upstreams),
                "keys_moved": share,
                "keys_moved_between_others": between,
            }
        )

    def _choose_leaving(self, hostname: str) -> Upstream:
        if not hostname and self._upstreams:
            return self._rng.choice(self._upstreams)
        for upstream in self._upstreams:
            if upstream.hostname == hostname:
                return upstream
        raise FleetSimulationError(f"no replica {hostname or 'is left that'} can leave")

    def _sample_key_owners(self) -> list[Upstream | None]:
        """Return the upstream that an idle fleet picks for each sample key, or [] unless the policy hashes
        keys.
        """
        if self._settings.policy != "consistent-hash":
            return []
        idle = [
            Upstream(member.hostname, member.number, member.host, member.port) for member in self._upstreams
        ]
        real = dict(zip(idle, self._upstreams, strict=True))
        pick = self._make_snapshot(idle).pick
        return [real[owner] if (owner := pick(f"key-{n}")) else None for n in range(KEY_SAMPLE_SIZE)]

    def _build_snapshot(self) -> Snapshot:
        try:
            return self._make_snapshot(self._upstreams)
        except RingFullError as error:
            raise FleetSimulationError(str(error)) from None


def _slice_batch(batch: RequestBatch, start: int, end: int) -> RequestBatch:
    return RequestBatch(batch.times[start:end], batch.keys[start:end], batch.seconds[start:end])
