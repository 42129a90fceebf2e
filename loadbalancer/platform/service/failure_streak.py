"""Decides which failures and restarts of one replica the log gets. No I/O.

A replica that cannot start, or that crashes soon after each start, would log the same lines on every attempt.
"""

import re

from loadbalancer.fleet.rules.exit_reasons import strip_log_tail

ALWAYS_LOGGED_FAILURES = 4
"""The number of consecutive failures of one replica that are always logged. After that, an identical failure
is logged only when the count is a power of two.
"""

STREAK_END_SECONDS = 30.0
"""How long a replica must stay up to end a streak."""


class FailureStreak:
    """The failures of a replica since it last stayed up for `STREAK_END_SECONDS`."""

    def __init__(self) -> None:
        self.failures = 0
        self.is_muted = False
        """Whether the latest failure was left out of the log, so that the steps of its restart are too."""
        self._recoveries = 0
        self._is_logged_as_up = False
        self._reasons: set[str] = set()

    @property
    def is_crash_loop(self) -> bool:
        """Whether the replica has recovered so often that a further recovery means nothing until it lasts."""
        return self._recoveries >= ALWAYS_LOGGED_FAILURES

    def record_failure(self, reason: str) -> None:
        """Count a failure, and set `is_muted`."""
        self.failures += 1

        # Without the output and all numbers, such as ports, repeated failures compare equal.
        reason = re.sub(r"\d+", "", strip_log_tail(reason))
        is_news = reason not in self._reasons or self._is_logged_as_up
        self._reasons.add(reason)
        self._is_logged_as_up = False

        is_due = self.failures <= ALWAYS_LOGGED_FAILURES or self.failures.bit_count() == 1
        self.is_muted = not (is_news or is_due)

    def record_recovery(self) -> bool:
        """Count a recovery, and return whether to log it now rather than at the end of the streak."""
        self._is_logged_as_up = not self.is_crash_loop
        self.is_muted = not self._is_logged_as_up
        self._recoveries += 1
        return self._is_logged_as_up
