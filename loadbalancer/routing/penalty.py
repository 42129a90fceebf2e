"""The penalty of a replica whose latest requests have ended badly. `steering` applies it."""

from enum import StrEnum
from typing import Final

from loadbalancer.routing.latency import Clock

PENALTY_SECONDS: Final = 30.0
"""How long a penalty applies after its last request, unless the replica has a success before."""


class PenaltyCause(StrEnum):
    """Why a replica is avoided. The values are public."""

    FAILURES = "failures"
    RATE_LIMITS = "rate_limits"
    UNANSWERED = "unanswered"


class Penalty:
    """The failed and abandoned requests of one replica since its last success."""

    __slots__ = ("_began_at", "_clock", "_failures", "_recorded_at", "_requests", "cause", "keys")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._requests = 0
        self._failures = 0
        self._began_at = self._recorded_at = clock()
        self.cause = PenaltyCause.FAILURES
        """What has happened to the latest request."""
        self.keys = 0
        """How many of the failures have hit a further key that the replica owns."""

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

    def is_stall_within(self, seconds: float) -> bool:
        """Return whether the penalty applies for unanswered requests, and has begun in the last `seconds`."""
        is_stall = self.cause is PenaltyCause.UNANSWERED and self.load > 0
        return is_stall and not self.is_ended_by_success(seconds)

    @property
    def load(self) -> int:
        """The number of recorded requests, or 0 once the penalty has expired."""
        return self._requests if self.age < PENALTY_SECONDS else 0

    @property
    def failures(self) -> int:
        """The number of recorded failures, or 0 once the penalty has expired."""
        return self._failures if self.age < PENALTY_SECONDS else 0

    @property
    def age(self) -> float:
        """The seconds since a request was last recorded."""
        return self._clock() - self._recorded_at
