"""Latency estimators, which track how long an upstream takes to start its responses.

A latency-aware policy attaches an estimator to each upstream. The estimator is stored on the upstream, so its
data is kept when the policy object is replaced. Callers supply the clock.
"""

import math
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

Clock = Callable[[], float]
"""Returns the time in seconds since an arbitrary origin."""

DECAY: Final = 10.0
"""Time constant, in seconds, with which the `PeakEwma` estimate decays toward 0 while no responses arrive.
The value is Finagle's default.
"""

SETTLING: Final = 0.5
"""Time constant, in seconds, with which the `PeakEwma` estimate falls toward the latency of new responses.

Finagle uses `DECAY` here too. With that value, a brief stall of the machine makes all upstreams look slow for
seconds, so that the really slow ones get requests as well.
"""

REMEMBERED: Final = 16
"""Number of samples that `RecentLatency` retains."""

FORGOTTEN_AFTER: Final = 10.0
"""Seconds after which `RecentLatency` ignores a sample. An idle upstream without recent samples counts as
fast, so that it gets a request again.
"""

NEAR: Final = 4
"""`RecentLatency` estimates the latency as the median of this many samples: those whose in-flight count is
closest to the current one.
"""


class LatencyRecord(Protocol):
    """Latency estimator for one upstream."""

    def observe(self, seconds: float, in_flight: int, *, failed: bool) -> None:
        """Record the latency of a response.

        Args:
            seconds: The time from the request to the start of the response.
            in_flight: The upstream's in-flight count when the response started.
            failed: Whether the status was 500 or above. Fast failures must not attract requests, so a failure
                counts only if it raises the estimate.
        """


class PeakEwma:
    """Peak-sensitive moving average, which rises immediately and falls within seconds.

    It is a time-weighted exponential moving average, except that a sample above the average replaces it. This
    is the cost function of Finagle's peak EWMA balancer
    (https://twitter.github.io/finagle/guide/Clients.html#power-of-two-choices-p2c-peak-ewma). As in Finagle,
    the average also decays while no responses arrive, so that a slow upstream is eventually tried again.
    """

    __slots__ = ("_clock", "_cost", "_updated_at")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._updated_at = clock()
        self._cost = 0.0

    @property
    def seconds(self) -> float:
        """The estimated latency in seconds, or 0 before the first response."""
        return self._cost * math.exp((self._updated_at - self._clock()) / DECAY)

    @property
    def undecayed_seconds(self) -> float:
        """The estimate as it was after the last response."""
        return self._cost

    def observe(self, seconds: float, in_flight: int, *, failed: bool) -> None:
        now = self._clock()
        weight = math.exp((self._updated_at - now) / SETTLING)
        if seconds > self._cost:
            self._cost = seconds
        elif not failed:
            self._cost = self._cost * weight + seconds * (1 - weight)
        else:
            return
        self._updated_at = now


class RecentLatency:
    """Estimates an upstream's latency at a given number of requests in flight, from its most recent
    responses. The Prequal policy uses it.
    """

    __slots__ = ("_ascending", "_clock", "_descending", "_latest", "_samples")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._samples: deque[tuple[float, int, float]] = deque()
        """The time, in-flight count and latency of each response."""
        self._ascending: list[tuple[float, float]] = [(math.inf, 0.0)]
        """The in-flight count and latency of each sample in sorted order, followed by a sentinel."""
        self._descending: list[tuple[float, float]] = [(math.inf, 0.0)]
        """The same with negated counts, so that the lower latency comes first in this direction too."""
        self._latest = 0.0

    def estimate(self, in_flight: int) -> float:
        """Return the expected latency, in seconds, with `in_flight` requests in flight, or 0 if it is
        unknown. The estimate is the median of the recent samples with the most similar in-flight counts.
        """
        oldest = self._clock() - FORGOTTEN_AFTER
        samples = self._samples
        while samples and samples[0][0] <= oldest:
            self._drop_oldest()
        if not samples:
            return self._latest if in_flight else 0.0  # A trial request may already be in flight.

        # The search moves outward from `in_flight`. At equal distances, the lower latency wins.
        above = bisect_left(self._ascending, (in_flight,))
        below = len(samples) - above
        nearest = []
        for _ in range(NEAR if len(samples) > NEAR else len(samples)):
            count_above, seconds_above = self._ascending[above]
            negated_count_below, seconds_below = self._descending[below]
            difference = (count_above - in_flight) - (in_flight + negated_count_below)
            if difference < 0 or (difference == 0 and seconds_above < seconds_below):
                nearest.append(seconds_above)
                above += 1
            else:
                nearest.append(seconds_below)
                below += 1

        nearest.sort()
        return nearest[len(nearest) // 2]

    def observe(self, seconds: float, in_flight: int, *, failed: bool) -> None:
        if not failed or seconds > self.estimate(in_flight):
            self._latest = seconds
            self._samples.append((self._clock(), in_flight, seconds))
            insort(self._ascending, (in_flight, seconds))
            insort(self._descending, (-in_flight, seconds))
            if len(self._samples) > REMEMBERED:
                self._drop_oldest()

    def _drop_oldest(self) -> None:
        _, in_flight, seconds = self._samples.popleft()
        del self._ascending[bisect_left(self._ascending, (in_flight, seconds))]
        del self._descending[bisect_left(self._descending, (-in_flight, seconds))]
