"""Latency-aware policies: peak EWMA and Prequal. See `policies` for the policy interface."""

import random
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final, TypeVar

from loadbalancer.routing.draws import draw, draw_two
from loadbalancer.routing.latency import Clock, PeakEwma, RecentLatency
from loadbalancer.routing.steering import Steering
from loadbalancer.routing.upstream import Upstream

UNKNOWN: Final = 1e6
"""The latency, in seconds, that peak EWMA assumes for an upstream that has requests in flight but has never
responded. The huge value makes the policy prefer any other upstream.
"""

MAX_BACKGROUND_FACTOR: Final = 2
"""The highest factor by which background requests raise the cost of an upstream in peak EWMA."""

PROBES: Final = 3
"""Number of random upstreams whose load and latency Prequal samples ("probes") for each request."""

POOL: Final = 16
"""Maximum number of probes, which are samples of an upstream's load and latency, that Prequal keeps."""

PROBE_AGE: Final = 1.0
"""Seconds after which Prequal discards a probe (a sample of an upstream's load and latency)."""

USES: Final = 3
"""Number of times that Prequal may pick an upstream on the basis of one probe before it discards the probe.
"""

HOT: Final = 0.84
"""Prequal treats an upstream as heavily loaded ("hot") if its in-flight count is above this quantile of
recent probes.
"""

REMEMBERED: Final = 64
"""The number of recent probes from which the `HOT` quantile is computed."""


L = TypeVar("L", PeakEwma, RecentLatency)


def _attach_latency_records(
    upstreams: Sequence[Upstream], record_type: type[L], clock: Clock
) -> dict[Upstream, L]:
    """Give each upstream a latency estimator of `record_type`, unless it already has one. Return a mapping
    from upstream to estimator.
    """
    latencies: dict[Upstream, L] = {}
    for upstream in upstreams:
        if not isinstance(upstream.latency, record_type):
            upstream.latency = record_type(clock)
        latencies[upstream] = upstream.latency
    return latencies


class PeakEwmaChoice:
    """Peak EWMA: of two random upstreams, picks the one with the lower latency × load.

    The product estimates the duration of one more request, using the latency from `latency.PeakEwma`. An
    upstream that has never responded is preferred while it is idle, and avoided while it has a request in
    flight.

    This is the default balancer of Linkerd 2, which adopted it from Finagle
    (https://linkerd.io/2016/03/16/beyond-round-robin-load-balancing-for-latency/).
    """

    def __init__(self, upstreams: Sequence[Upstream], rng: random.Random, clock: Clock) -> None:
        self._upstreams = tuple(upstreams)
        self._rng = rng
        self.steering = Steering(upstreams)
        self._latencies = _attach_latency_records(upstreams, PeakEwma, clock)

    def pick(self, key: str, tried: Collection[Upstream] = ()) -> Upstream | None:
        """Draw two upstreams that are not in `tried`, and return the one that is expected to respond sooner.
        The first one drawn wins a tie.
        """
        return self.steering.pick(self._choose, key, tried)

    def _choose(self, key: str, tried: Collection[Upstream]) -> Upstream | None:
        first, second = draw_two(self._upstreams, tried, self._rng)
        if first is None or second is None:
            return first
        return first if self._cost(first, second) <= self._cost(second, first) else second

    def _cost(self, upstream: Upstream, other: Upstream) -> float:
        # Two latencies are never equal, so background requests have no tie to break. They tilt the choice
        # instead, or a replica that is slightly faster would collect the streams.
        tilt = min(max(1, (upstream.background + 1) / (other.background + 1)), MAX_BACKGROUND_FACTOR)
        return tilt * self._estimate_seconds(upstream, other)

    def _estimate_seconds(self, upstream: Upstream, other: Upstream) -> float:
        load = self.steering.get_load(upstream)
        if not load:
            return self._latencies[upstream].seconds

        # The decay gives an idle upstream another try. It would make a stuck one look ever faster.
        seconds = self._latencies[upstream].undecayed_seconds
        if seconds == 0:
            return UNKNOWN + load

        # An upstream with a penalty never counts as the faster one.
        if self.steering.get_penalty(upstream):
            seconds = max(seconds, self._latencies[other].seconds)
        return seconds * self.steering.get_relative_load(upstream, 1)


@dataclass(eq=False, slots=True)
class _Probe:
    """A sample of an upstream's load and latency.

    Args:
        upstream: The sampled upstream.
        at: The time of the sample.
        in_flight: The load, including requests assigned to the upstream since the sample.
        latency: The estimated latency at that load, in seconds.
        uses: How many more times the probe may be chosen.
    """

    upstream: Upstream
    at: float
    in_flight: float
    latency: float
    uses: int = USES


_BY_LATENCY: Final = attrgetter("latency", "in_flight")
_BY_LOAD: Final = attrgetter("in_flight", "latency")


class Prequal:
    """Prequal: picks the upstream with the lowest latency among those that are lightly loaded.

    Each request adds three probes of random upstreams to a pool of at most 16. A probe is hot if its
    in-flight count exceeds that of 84 % of recent probes. The policy picks the cold probe with the lowest
    latency or, if all are hot, the one with the lowest in-flight count. A probe serves several requests, each
    of which increments its count. Each request also evicts one probe, alternating between the oldest and the
    worst. See Wydrowski, Kleinberg, Rumble, Archer, "Load is not what you should balance: Introducing
    Prequal", NSDI 2024 (https://www.usenix.org/conference/nsdi24/presentation/wydrowski).

    In the paper, clients probe servers over the network because each sees only its own requests. This load
    balancer sees all requests, so a probe only reads local state.
    """

    def __init__(self, upstreams: Sequence[Upstream], rng: random.Random, clock: Clock) -> None:
        self._upstreams = tuple(upstreams)
        self._rng = rng
        self.steering = Steering(upstreams)
        self._clock = clock
        self._pool: deque[_Probe] = deque(maxlen=POOL)
        self._recent_loads: deque[float] = deque()
        """The in-flight counts of recent probes."""
        self._sorted_loads: list[float] = []
        self._evict_oldest_next = True
        self._latencies = _attach_latency_records(upstreams, RecentLatency, clock)

    def pick(self, key: str, tried: Collection[Upstream] = ()) -> Upstream | None:
        """Return the fastest lightly loaded upstream among those probed recently, or the least loaded one if
        all are heavily loaded. Upstreams in `tried` are skipped. If no probe is usable, a random upstream is
        returned.
        """
        return self.steering.pick(self._choose, key, tried)

    def _choose(self, key: str, tried: Collection[Upstream]) -> Upstream | None:
        self._refresh_probes()
        usable = [probe for probe in self._pool if probe.upstream not in tried] if tried else self._pool
        if not usable:
            return draw(self._upstreams, tried, self._rng)
        chosen = self._find_best(usable)
        upstream = chosen.upstream
        chosen.uses -= 1
        if chosen.uses <= 0:
            self._pool.remove(chosen)
        for probe in self._pool:
            if probe.upstream is upstream:
                probe.in_flight += 1
        self._evict_probe()
        return upstream

    def _refresh_probes(self) -> None:
        """Discard expired probes, sample the load and latency of `PROBES` random upstreams, and recompute the
        in-flight count above which an upstream is heavily loaded.
        """
        now = self._clock()
        loads = self._sorted_loads
        while self._pool and self._pool[0].at < now - PROBE_AGE:
            self._pool.popleft()
        for _ in range(PROBES if self._upstreams else 0):
            upstream = self._upstreams[int(self._rng.random() * len(self._upstreams))]
            in_flight = self.steering.get_relative_load(upstream)

            # The quantile is that of real requests. Among few upstreams, one penalty would raise it.
            real_load = in_flight - self.steering.get_penalty(upstream)
            self._recent_loads.append(real_load)
            insort(loads, real_load)
            if len(loads) > REMEMBERED:
                del loads[bisect_left(loads, self._recent_loads.popleft())]
            latency = self._latencies[upstream].estimate(int(in_flight))
            self._pool.append(_Probe(upstream, now, in_flight, latency))
        self._hot_threshold = loads[int(HOT * (len(loads) - 1))] if loads else 0

    def _is_hot(self, probe: _Probe) -> bool:
        # A replica that fails at once looks fastest. Its penalty usually makes up for that, but penalties are
        # off during a deployment, so a failing canary would attract most requests.
        return probe.in_flight > self._hot_threshold or probe.upstream.consecutive_failures > 0

    def _find_best(self, probes: Collection[_Probe]) -> _Probe:
        """Return the fastest probe of a lightly loaded upstream, or else the least loaded probe."""
        best: _Probe | None = None
        for probe in probes:
            if self._is_hot(probe):
                continue
            if (
                best is None
                or probe.latency < best.latency
                or (probe.latency == best.latency and probe.in_flight < best.in_flight)
            ):
                best = probe
        return best or min(probes, key=_BY_LOAD)

    def _find_worst(self) -> _Probe:
        """Return the probe that `_find_best` ranks last."""
        hot = list(filter(self._is_hot, self._pool))
        return max(hot, key=_BY_LOAD) if hot else max(self._pool, key=_BY_LATENCY)

    def _evict_probe(self) -> None:
        """Discard one probe, alternating between the oldest and the worst."""
        if len(self._pool) > 1:
            self._pool.remove(self._pool[0] if self._evict_oldest_next else self._find_worst())
            self._evict_oldest_next = not self._evict_oldest_next
