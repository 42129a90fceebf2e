"""Rates and latencies of the last minutes, from counts that only grow: what the page draws.

Pure: counts and time in, numbers out. `Rates.record` is called about once a second. It keeps what the later
questions need, and computes nothing else, so that it costs little while nobody looks.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from operator import add, sub
from typing import NamedTuple

from loadbalancer.telemetry.metrics import LATENCY_BUCKETS, Totals

WINDOW = 10
"""Records over which the latencies of one replica are taken, so that few requests are enough."""

MINUTE = 60
"""Records of each replica that are kept."""

KEPT = 300
"""Records of the whole that are kept: five minutes."""

STEP = 5
"""Records that make one point of a replica's history."""

POINTS = KEPT // STEP
"""Points of a replica's history."""

_NONE = Totals()
"""The counts of each replica without requests."""


class Moment(NamedTuple):
    """The load at one moment.

    Args:
        in_flight: Requests in flight.
        rate: Ended requests a second.
        errors: Those of them with a status of 500 or above.
        p50: Median of the latency in milliseconds; None: no request has ended.
        p99: 99th percentile of the latency in milliseconds.
    """

    in_flight: int
    rate: float
    errors: float
    p50: float | None
    p99: float | None


@dataclass(frozen=True, slots=True)
class Traffic:
    """The requests that have ended in some time. See `Moment` for errors and latencies."""

    requests: int = 0
    errors: int = 0
    p50: float | None = None
    p99: float | None = None


class _Record(NamedTuple):
    at: float
    requests: int
    errors: int
    latency: Sequence[int]


@dataclass(slots=True)
class _Past:
    """The last records of one replica, and its rate at each step."""

    records: deque[_Record] = field(default_factory=lambda: deque(maxlen=MINUTE + 1))
    rates: deque[float] = field(default_factory=lambda: deque(maxlen=POINTS))
    in_flight: int = 0


class Rates:
    """The load of the last minutes, of each replica and as a whole.

    Args:
        began: The time in seconds at which all counts were 0; None: the first record is the beginning.
    """

    def __init__(self, began: float | None = None) -> None:
        self._at = began
        self.count = 0
        """The number of records so far."""
        self._replicas: dict[str, _Past] = {}
        self._whole: deque[Moment] = deque(maxlen=KEPT)

    def record(
        self, now: float, totals: Mapping[str, Totals], in_flight: Mapping[str, int], everywhere: int
    ) -> None:
        """Take note of the counts.

        Args:
            now: The time in seconds, later than at the last call.
            totals: The ended requests of each replica since the start.
            in_flight: The requests in flight of each replica of the fleet.
            everywhere: All requests in flight, including those that wait for a replica.
        """
        self.count += 1
        for gone in self._replicas.keys() - in_flight.keys() - totals.keys():
            del self._replicas[gone]
        requests = errors = 0.0
        latency = [0] * (len(LATENCY_BUCKETS) + 1)
        for name in in_flight.keys() | totals.keys():
            past = self._replicas.get(name) or self._replicas.setdefault(name, _Past())
            past.in_flight = in_flight.get(name, 0)
            counted = totals.get(name, _NONE)
            if not past.records and self._at is not None and self._at < now:  # Its first requests count, too.
                past.records.append(_Record(self._at, 0, 0, Totals().latency))
            past.records.append(_Record(now, counted.requests, counted.errors, counted.latency))
            if len(past.records) > 1 and past.records[-2].requests != past.records[-1].requests:
                before, after = past.records[-2], past.records[-1]
                if after.requests < before.requests:  # another replica of the same name
                    past.records.clear()
                    past.records.append(after)
                    continue
                rate, errors_now = _rates(before, after)
                requests += rate
                errors += errors_now
                latency = list(map(add, latency, map(sub, after.latency, before.latency)))
            if self.count % STEP == 0:
                past.rates.append(_rate_of_step(past.records))
        p50, p99 = quantile(latency, 0.5), quantile(latency, 0.99)
        self._whole.append(Moment(everywhere, requests, errors, p50, p99))
        self._at = now

    def traffic(self, records: int = MINUTE) -> Traffic:
        """Return the requests of all replicas together, in so many of the last records."""
        return _traffic(self._replicas.values(), records)

    def traffic_of(self, hostname: str) -> Traffic:
        """Return the requests of one replica in the last minute."""
        return _traffic([self._replicas[hostname]], MINUTE) if hostname in self._replicas else Traffic()

    def now(self) -> Moment:
        """Return the load of all replicas together at the last record."""
        return self._whole[-1] if self._whole else Moment(0, 0.0, 0.0, None, None)

    def by_replica(self) -> dict[str, Moment]:
        """Return the load of each replica at the last record; the name is empty for requests without one."""
        return {name: _moment(past) for name, past in self._replicas.items()}

    def history(self) -> list[Moment]:
        """Return the load of all replicas together at each record that is kept, the oldest first."""
        return list(self._whole)

    def histories(self) -> dict[str, list[float]]:
        """Return the mean rate of each replica in each step of `STEP` records, the oldest first."""
        return {name: list(past.rates) for name, past in self._replicas.items()}


def quantile(latency: Sequence[int], q: float) -> float | None:
    """Estimate a quantile from a histogram, as Prometheus' `histogram_quantile` does: linear in each bucket.

    Args:
        latency: The number of requests in each bucket of `LATENCY_BUCKETS`, and above the last one.
        q: The quantile, between 0 and 1.

    Returns:
        Milliseconds; None if there are no requests.
    """
    total = sum(latency)
    if not total:
        return None
    rank, below = q * total, 0
    for (lower, upper), count in zip(pairwise((0.0, *LATENCY_BUCKETS)), latency, strict=False):
        if below + count >= rank and count:
            return 1000 * (lower + (upper - lower) * (rank - below) / count)
        below += count
    return 1000 * LATENCY_BUCKETS[-1]


def _traffic(pasts: Iterable[_Past], records: int) -> Traffic:
    errors, latency = 0, Totals().latency
    for past in pasts:
        first, last = past.records[max(0, len(past.records) - 1 - records)], past.records[-1]
        if last.requests > first.requests:
            errors += last.errors - first.errors
            latency = list(map(add, latency, map(sub, last.latency, first.latency)))
    return Traffic(sum(latency), errors, quantile(latency, 0.5), quantile(latency, 0.99))


def _moment(past: _Past) -> Moment:
    recent = _traffic([past], WINDOW)
    rate, errors = _rates(past.records[-2], past.records[-1]) if len(past.records) > 1 else (0.0, 0.0)
    return Moment(past.in_flight, rate, errors, recent.p50, recent.p99)


def _rate_of_step(records: Sequence[_Record]) -> float:
    if len(records) < 2:
        return 0.0
    return _rates(records[max(0, len(records) - 1 - STEP)], records[-1])[0]


def _rates(before: _Record, after: _Record) -> tuple[float, float]:
    seconds = after.at - before.at
    return (after.requests - before.requests) / seconds, (after.errors - before.errors) / seconds
