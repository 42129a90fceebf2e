"""Records when and where the two versions of a deployment fail.

Each upstream remembers its last failed attempts anyway, so a deployment adds no work to a request.
"""

from collections import Counter
from itertools import takewhile

from loadbalancer.platform.deploy.verdict.evidence import EndpointFailures, FailedEndpoint, FailureHistory
from loadbalancer.platform.deploy.version_stats import VersionStats
from loadbalancer.routing.failed_attempts import FailedAttempt
from loadbalancer.routing.upstream import Upstream
from loadbalancer.telemetry.paths import mask_identifiers

_MAX_ENDPOINTS = 2000
"""Once about this many endpoints have failed, all others count as one, which limits the memory."""


class FailureTracker:
    """Builds the `FailureHistory` of the version numbers `old` and `new`, during one deployment."""

    def __init__(self, old: int | None, new: int) -> None:
        self._old = old
        self._new = new
        self._history = FailureHistory()
        self._versions: dict[Upstream, int] = {}
        self._are_both_serving = False
        self._counted: Counter[Upstream] = Counter()
        """How many failures of each upstream the history includes."""
        self._last_read: dict[Upstream, FailedAttempt] = {}

    def observe(self, stats: VersionStats, now: float) -> FailureHistory:
        """Bring the history up to the event loop time `now`, and return it."""
        # An upstream may have failed its last requests just before `stats` forgot it.
        for upstream, version in (self._versions | stats.versions).items():
            if upstream.failures > self._counted[upstream] and version in (self._old, self._new):
                self._read_failures(upstream, version, now)
        self._versions, self._are_both_serving = stats.versions.copy(), stats.are_both_serving

        if (lifetime := stats.get_old_lifetime()) != self._history.old_lifetime:
            self._history.old_lifetime, self._history.old_served_at = lifetime, now
        return self._history

    def _read_failures(self, upstream: Upstream, version: int, now: float) -> None:
        is_first = not self._counted[upstream]
        unread = upstream.failures - self._counted[upstream]
        self._counted[upstream] = upstream.failures

        # Some failures are only counted, without a record of their attempt.
        attempts = self._take_attempts(upstream, unread)
        located = [(each.at, self._find_endpoint(each)) for each in attempts] or [(now, None)]

        # The attempts that the upstream still remembers stand in for the others.
        weight = unread / len(located)
        for at, endpoint in located:
            failures = self._history.endpoints.setdefault(endpoint, EndpointFailures())
            if version == self._old:
                failures.add_old(at, weight, is_concurrent=self._are_both_serving)
            else:
                failures.add_new(at, weight, is_warm_up=is_first)
            is_first = False

    def _take_attempts(self, upstream: Upstream, limit: int) -> list[FailedAttempt]:
        last = self._last_read.get(upstream)
        newest_first = list(takewhile(lambda each: each is not last, reversed(upstream.failed_attempts)))

        # An ejection can ask for a verdict while only a part of a proxy process's report has been counted.
        attempts = newest_first[::-1][:limit]
        if attempts:
            self._last_read[upstream] = attempts[-1]
        return attempts

    def _find_endpoint(self, attempt: FailedAttempt) -> FailedEndpoint | None:
        endpoint = FailedEndpoint(attempt.method, mask_identifiers(attempt.path), attempt.status)
        known = self._history.endpoints
        return endpoint if endpoint in known or len(known) < _MAX_ENDPOINTS else None
