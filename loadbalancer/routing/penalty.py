"""The penalty of a replica whose latest requests have ended badly. `steering` applies it."""

from typing import Final

from loadbalancer.routing.latency import Clock

PENALTY_SECONDS: Final = 30.0
"""How long a penalty applies after its last request, unless the replica has a success before."""

MAX_PENALTY: Final = 8
"""At most this many requests count. After an outage, the first replica to recover would else be flooded."""

FAILING_STREAK: Final = 5
"""A replica is failing once it has had this many failures without a success."""

TRIAL_INTERVAL_SECONDS: Final = 2.0
"""How long a failing replica comes last. It may then get a request, which shows whether it has recovered."""


class Penalty:
    """The failed and abandoned requests of one replica since its last success."""

    __slots__ = ("_began_at", "_clock", "_failures", "_recorded_at", "_requests")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._requests = 0
        self._failures = 0
        self._began_at = self._recorded_at = clock()

    def record(self, *, is_failure: bool) -> None:
        """Add a request. An abandoned one is no failure, because clients also leave healthy long polls."""
        self._requests += 1
        self._failures += is_failure
        self._recorded_at = self._clock()

    def is_ended_by_success(self, seconds: float) -> bool:
        """Return whether a success that took `seconds` shows a recovery. That of a request from before the
        fault does not.
        """
        return self._clock() - seconds >= self._began_at

    @property
    def load(self) -> int:
        """The number of requests that still count as if they were in flight."""
        return min(self._requests, MAX_PENALTY) if self._age < PENALTY_SECONDS else 0

    @property
    def is_failing(self) -> bool:
        return self._failures >= FAILING_STREAK and self._age < PENALTY_SECONDS

    @property
    def comes_last(self) -> bool:
        return self._failures >= FAILING_STREAK and self._age < TRIAL_INTERVAL_SECONDS

    @property
    def _age(self) -> float:
        return self._clock() - self._recorded_at
