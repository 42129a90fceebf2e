"""The evidence that a replica leaves some or all of its requests unanswered. No I/O.

A deployment, `status` and scaling all read it. Routing sends such a replica few requests, so a fixed window
would hold mostly the successes from before the fault. The counts therefore begin with the first unanswered
request, and are dropped when the replica has recovered.

The clients of a healthy replica also abandon long polls, so only a comparison says anything about it.
Only the `overdue` requests count, because impatient clients also leave healthy replicas.
"""

from collections import deque

from loadbalancer.fleet.rules.health.failure_rates import is_higher_rate
from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes

MIN_UNANSWERED, MIN_DURATION_SECONDS = 3, 2.0
"""Fewer unanswered requests, or ones that are closer together, may be due to one client that has left."""

RECOVERY_SUCCESSES, RECOVERY_SECONDS = 40, 120.0
"""The evidence is dropped after this many successes, or this long, without an unanswered request."""

MAX_PERIODS = 16
"""The number of periods that are kept, so that hours of long polls cannot hide a new fault."""

ASSUMED_SUCCESSES = 10
"""A replica is credited with this many successes. Its quick requests have ended before the counts begin, and
routing then avoids it, so even a healthy one may have nothing to show but abandoned long polls.
"""

ODDS_RATIO = 5
"""A replica stands out if the odds that it leaves a request unanswered are this many times as high."""

LIKELIHOOD_RATIO = 1000.0
"""The likelihood ratio that is required to rule out chance."""


class UnansweredHistory:
    """The requests of one instance, and those of the others, since it began to leave some unanswered."""

    def __init__(self) -> None:
        self.lifetime = RequestOutcomes()
        """All of the instance's requests that have been recorded."""

        # Each period begins with a sample that has unanswered requests.
        self._own: deque[RequestOutcomes] = deque(maxlen=MAX_PERIODS)
        self._others: deque[RequestOutcomes] = deque(maxlen=MAX_PERIODS)
        self._first_at = 0.0
        self._latest_at = 0.0
        self._successes_since = 0

    @property
    def own(self) -> RequestOutcomes:
        return sum(self._own, RequestOutcomes())

    @property
    def others(self) -> RequestOutcomes:
        return sum(self._others, RequestOutcomes())

    @property
    def is_persistent(self) -> bool:
        """Whether the instance keeps leaving requests unanswered."""
        has_lasted = self._latest_at - self._first_at >= MIN_DURATION_SECONDS
        return has_lasted and self.own.overdue >= MIN_UNANSWERED

    @property
    def stands_out(self) -> bool:
        """Whether the instance keeps leaving requests unanswered, while the others complete theirs."""
        if not self.is_persistent:
            return False
        return leaves_more_unanswered(self.own + RequestOutcomes(ASSUMED_SUCCESSES), self.others)

    def record_sample(self, own: RequestOutcomes, others: RequestOutcomes, now: float) -> None:
        """Add the requests that have ended since the previous sample."""
        self.lifetime += own

        if own.overdue:
            # The successes of the first sample may be from before the fault.
            if not self._own:
                self._first_at = now
                own = RequestOutcomes(overdue=own.overdue)

            self._own.append(own)
            self._others.append(others)
            self._latest_at, self._successes_since = now, 0
        elif self._own:
            self._own[-1] += own
            self._others[-1] += others
            self._successes_since += own.successes

            if self._successes_since >= RECOVERY_SUCCESSES or now - self._latest_at >= RECOVERY_SECONDS:
                self._own.clear()
                self._others.clear()


def has_far_higher_odds(own: RequestOutcomes, baseline: RequestOutcomes) -> bool:
    """Return whether the odds of `own` exceed those of `baseline` by `ODDS_RATIO`, even if only by chance."""
    return own.overdue * baseline.successes > ODDS_RATIO * baseline.overdue * own.successes


def leaves_more_unanswered(own: RequestOutcomes, baseline: RequestOutcomes) -> bool:
    """Return whether `own` has far more unanswered requests than `baseline`, and not by chance."""
    return has_far_higher_odds(own, baseline) and is_higher_rate(
        own.overdue_rate, baseline.overdue_rate, LIKELIHOOD_RATIO, MIN_UNANSWERED
    )
