"""Per-client rate limiting (`--rate-limit`) with the generic cell rate algorithm (ITU-T I.371).

GCRA is a token bucket that stores a single number per client: the time at which the bucket is full again.
"""

import math
from collections import OrderedDict
from collections.abc import Callable
from typing import ClassVar

from loadbalancer.error_codes import ErrorCode
from loadbalancer.local_response import LocalResponse, failure_response
from loadbalancer.proxy.middleware.base import MiddlewareContext, RequestMiddleware, get_client_key

MAX_TRACKED_CLIENTS = 20_000
"""Maximum number of tracked clients (about 4 MB). The least recently seen one is evicted first."""

_ROUNDING_TOLERANCE = 1e-4
"""Tolerance for accumulated floating-point error, as a fraction of the time that it takes to refill one
token.
"""


class RateLimiter(RequestMiddleware):
    """Rejects requests above the rate limit with 429. Rejected requests consume no tokens.

    Args:
        interval: Seconds that it takes to refill one token.
        burst: Number of requests that a client may send at once.
        clock: Returns the time in seconds.
    """

    name: ClassVar[str] = "rate-limit"

    def __init__(self, interval: float, burst: int, clock: Callable[[], float]) -> None:
        self._interval = interval
        self._burst_seconds = (burst - 1 + _ROUNDING_TOLERANCE) * interval
        """A request is allowed if the client's token bucket will be full again within this many seconds."""
        self._clock = clock
        self._started_at = clock()
        """The reference point for all stored times. Keeping the times small prevents short intervals from
        being lost to floating-point rounding.
        """
        self._full_at: OrderedDict[str, float] = OrderedDict()
        """The time at which each client's bucket is full, with the least recently seen client first."""

    def on_request(self, context: MiddlewareContext) -> LocalResponse | None:
        client = get_client_key(context.request)
        now = self._clock() - self._started_at
        buckets = self._full_at
        full_at = max(now, buckets.pop(client, now))
        wait = full_at - now - self._burst_seconds
        self._evict(now)
        buckets[client] = full_at if wait > 0 else full_at + self._interval
        if wait <= 0:
            return None
        seconds = math.ceil(wait)
        return failure_response(
            429,
            f"too many requests: try again in {seconds} s",
            (("Retry-After", str(seconds)),),
            code=ErrorCode.RATE_LIMITED,
        )

    def _evict(self, now: float) -> None:
        """Forget up to two of the least recently seen clients, if their token buckets have refilled or the
        table is full. Removing two lets the table shrink even though each request may add one client.
        """
        buckets = self._full_at
        for _ in range(2):
            if not buckets:
                return
            oldest = next(iter(buckets))
            if buckets[oldest] > now and len(buckets) < MAX_TRACKED_CLIENTS:
                return
            del buckets[oldest]
