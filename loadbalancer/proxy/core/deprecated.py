"""Released names that the proxy no longer uses. `renamed.toml` directs them here."""

from loadbalancer.errors import UpstreamError
from loadbalancer.proxy.core.outcomes import IGNORED, classify, record
from loadbalancer.routing.latency import Clock
from loadbalancer.routing.penalty import PenaltyCause
from loadbalancer.routing.upstream import Upstream

__all__ = ["RecentIds", "penalize_error", "record_status"]

MIN_UNIQUE_ID_LENGTH = 16
MAX_RECENT_IDS = 8192


def record_status(upstream: Upstream, status: int, seconds: float, clock: Clock) -> None:
    record(upstream, classify(status), clock, seconds)


def penalize_error(upstream: Upstream, error: UpstreamError, clock: Clock) -> None:
    if classify(error) is not IGNORED:
        upstream.add_penalty(clock, PenaltyCause.FAILURES)


class RecentIds:
    """Tells a request ID that a client repeats, in order to stay on one replica, from the new one that a
    proxy in front gives each request.
    """

    def __init__(self) -> None:
        # The sets hold hashes, because an ID may be kilobytes long.
        self._current: set[int] = set()
        self._previous: set[int] = set()

    def is_likely_to_recur(self, request_id: str) -> bool:
        """Record an incoming ID, and return whether it is short or has been seen recently."""
        if len(request_id) < MIN_UNIQUE_ID_LENGTH:
            return True

        digest = hash(request_id)
        if digest in self._current:
            return True

        is_known = digest in self._previous
        if len(self._current) >= MAX_RECENT_IDS:
            self._previous = self._current
            self._current = set()
        self._current.add(digest)
        return is_known
