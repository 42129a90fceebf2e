"""The retry policy: which failed requests may be sent to another replica, and how many retries are allowed.

A request can be retried if none of it was sent, or if it is idempotent and its body can be replayed. A
request counts as idempotent if it has an idempotent method (RFC 9110, section 9.2.2), or an `Idempotency-Key`
header that its service honors (draft-ietf-httpapi-idempotency-key-header). The header alone proves nothing,
because client libraries also send it to applications that ignore it.

A budget limits the retries of requests that a replica has accepted, so that retries do not worsen an
overload.
"""

import math
from collections import deque
from collections.abc import Callable
from typing import Final

from loadbalancer.errors import (
    UpstreamClosedError,
    UpstreamError,
    UpstreamRefusedError,
    UpstreamUnreachableError,
)

CLOSED_RATIO_FACTOR: Final = 2.5
"""For closed connections, this raises the budget from a fifth of the recent requests to half. One of two
replicas holds that many when it crashes in a burst.
"""

HEDGE_RATIO: Final = 0.02
"""Hedges that do not win may add this fraction to the requests."""

HEDGE_BURST: Final = 10.0
"""The number of hedges that can be saved up."""


def can_retry(
    error: UpstreamError, *, idempotent: bool, is_body_replayable: bool, may_run_late: bool = False
) -> bool:
    """Whether it is safe to resend a request after `error`.

    `is_body_replayable` says whether the part of the body that was already sent can be sent again.
    `may_run_late` says whether it is harmless if the first replica still runs the request afterwards.
    A late PUT is harmful, because it overwrites any value that the client has written since the retry.
    """
    if not is_body_replayable:
        return False
    if isinstance(error, UpstreamRefusedError):
        return True
    if isinstance(error, UpstreamUnreachableError) and not may_run_late:
        return False
    return idempotent and isinstance(error, UpstreamClosedError)


class RetryBudget:
    """Limits retries to a fraction of recent requests, with a guaranteed minimum.

    Args:
        clock: Returns the time in seconds.
        ratio: Retries allowed per request in the window.
        min_per_second: Retries per second that are always allowed.
        window: The length of the sliding window in seconds.
    """

    def __init__(
        self,
        clock: Callable[[], float],
        *,
        ratio: float = 0.2,
        min_per_second: float = 10.0,
        window: float = 10.0,
    ) -> None:
        self._clock = clock
        self._ratio = ratio
        self._min_retries = min_per_second * window
        self._window = window
        self.requests = 0
        """The number of requests that have not been added to the sliding window yet. The dispatcher
        increments this attribute directly, which avoids a method call per request.
        """
        self._updated_at = clock()
        self._overloaded_until = -math.inf
        # Each bucket holds a clock reading, the requests before it and the retries since.
        self._buckets: deque[list[float]] = deque()

    def withdraw(self, share: float = 1.0, *, ratio_factor: float = 1.0) -> bool:
        """Take one retry from the budget. Return False if the fraction `share` of it is spent.

        Args:
            ratio_factor: Multiplies the budget's ratio for this retry, but not its minimum. It is ignored for
                one window after `record_overload`.
        """
        if self._clock() < self._overloaded_until:
            ratio_factor = 1.0

        current = self._update_buckets()
        requests = sum(bucket[1] for bucket in self._buckets)
        retries = sum(bucket[2] for bucket in self._buckets)
        if retries >= share * max(self._min_retries, ratio_factor * self._ratio * requests):
            return False
        current[2] += 1
        return True

    def record_overload(self) -> None:
        """Record that a retry has lost its connection too, so that more than one replica is in trouble."""
        self._overloaded_until = self._clock() + self._window

    def advance(self) -> None:
        """Move the window to the present. Call this regularly while requests arrive, or a burst would be
        taken to have arrived evenly over the quiet time before it.
        """
        self._update_buckets()

    def _update_buckets(self) -> list[float]:
        """Update the sliding window, which is a list of one-second buckets, and return the current bucket.

        Expired buckets are dropped. The requests counted since the last update are assumed to have arrived
        evenly, and the share that falls within the window is added to the current bucket.
        """
        now = self._clock()
        buckets, window = self._buckets, self._window
        while buckets and now - buckets[0][0] >= window:
            buckets.popleft()
        elapsed = now - self._updated_at
        requests = self.requests * min(1.0, window / elapsed) if elapsed > 0 else self.requests
        self.requests, self._updated_at = 0, now
        if buckets and now - buckets[-1][0] < 1.0:
            buckets[-1][1] += requests
        else:
            buckets.append([now, requests, 0])
        return buckets[-1]


class HedgeBudget:
    """Limits the hedges that do not win, as a token bucket that requests fill.

    The retry budget is too generous for them: if all pages are slow, its minimum overloads a small service.
    """

    def __init__(self) -> None:
        self.requests = 0
        """The number of requests since the last `withdraw`. The dispatcher increments it."""
        self._tokens = HEDGE_BURST

    def withdraw(self) -> bool:
        """Take one hedge from the budget. Return False if the budget is exhausted."""
        self._tokens = min(HEDGE_BURST, self._tokens + HEDGE_RATIO * self.requests)
        self.requests = 0
        if self._tokens < 1:
            return False

        self._tokens -= 1
        return True

    def refund(self) -> None:
        """Give back a hedge that has won, or was not sent."""
        self._tokens += 1
