"""Intervals, timeouts and restart backoff of a pool."""

import random
from dataclasses import dataclass

from loadbalancer.util.backoff import backoff_delay, jittered_backoff
from loadbalancer.util.clock_and_random import new_rng


@dataclass(frozen=True, slots=True)
class PoolTiming:
    """Intervals and limits, in seconds unless stated otherwise.

    Args:
        interval: Time between heartbeats.
        max_fail_count: Consecutive missed heartbeats after which a replica counts as dead or busy.
        before: Timeout for the pre-deploy command.
        drain: Timeout for the in-flight requests of a draining replica.
        stop: Grace period between SIGTERM and SIGKILL.
        backoff: Delay before the second attempt to replace an instance. It doubles with each attempt.
        backoff_max: Maximum delay between attempts.
        stable: Uptime after which the restart backoff resets.
        eject_after: Consecutive failed requests after which a replica is ejected. 0 disables ejection.
        eject: Duration of the first ejection. It doubles with each further ejection.
        eject_max: Duration at which the doubling ends. It does not shorten `eject`.
        slow_start: Time over which an added or recovered replica's share rises to 1. 0 disables slow start.
        response: Timeout for the response to a request.
        stand_in: Time that a busy instance may be unresponsive before a temporary replacement starts.
        min_uptime: Time that a worker without a health command must stay up to count as healthy.
        skew: Time that the last instance of a version lingers after it has left the rotation. 0 disables skew
            protection.
    """

    interval: float = 1.0
    max_fail_count: int = 3
    before: float = 600.0
    drain: float = 10.0
    stop: float = 5.0
    backoff: float = 0.5
    backoff_max: float = 30.0
    stable: float = 10.0
    eject_after: int = 5
    eject: float = 5.0
    eject_max: float = 300.0
    slow_start: float = 0.0
    response: float = 60.0
    stand_in: float = 10.0
    min_uptime: float = 5.0
    skew: float = 0.0

    def compute_ejection_seconds(self, earlier_ejections: int) -> float:
        """Return how long a replica's next ejection lasts."""
        return max(self.eject, backoff_delay(self.eject, earlier_ejections, self.eject_max))


class RestartBackoff:
    """Exponential backoff with jitter between the restarts of one replica."""

    def __init__(self, timing: PoolTiming | None = None, rng: random.Random | None = None) -> None:
        self._timing = timing or PoolTiming()
        self._rng = rng or new_rng()
        self._failures = 0

    def reset(self) -> None:
        """Reset the backoff after an instance has run stably."""
        self._failures = 0

    def next_delay(self) -> float:
        """Count a failure and return the seconds to wait before the next start."""
        self._failures += 1
        return jittered_backoff(self._failures, self._timing.backoff, self._timing.backoff_max, self._rng)
