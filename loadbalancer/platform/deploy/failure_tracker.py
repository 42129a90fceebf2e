"""Records when and where the two versions of a deployment fail.

The numbers come from the counters of the upstreams. The endpoints come from the service's list of recent
failures, which the dashboard shows too, so a deployment adds no work to a request.
"""

import math
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from itertools import takewhile

from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes
from loadbalancer.platform.deploy.verdict.evidence import FailedEndpoint, FailureHistory
from loadbalancer.platform.deploy.version_stats import VersionStats
from loadbalancer.routing.upstream import Upstream
from loadbalancer.telemetry.counters import MAX_RECENT_REQUESTS, FailedRequest
from loadbalancer.telemetry.paths import mask_identifiers

_BURST_SECONDS = 2.0
"""A burst consists of a failure and all that follow within this time."""

_WARM_UP_REQUESTS = 20
"""An instance's first page is assumed to be among this many requests, because assets may precede it."""


class FailureTracker:
    """Builds the `FailureHistory` of the version numbers `old` and `new`, during one deployment.

    Args:
        not_before: The Unix time at which the previous deployment ended. Earlier failures may be those of a
            version that was rolled back, and would then excuse the same fault in this one.
    """

    def __init__(self, old: int | None, new: int, not_before: float) -> None:
        self._old = old
        self._new = new
        self._not_before = not_before

        self._last_read: FailedRequest | None = None
        self._endpoints: dict[int | None, deque[FailedEndpoint]] = {
            version: deque(maxlen=MAX_RECENT_REQUESTS) for version in (old, new)
        }

        self._warm_upstreams: set[Upstream] = set()
        self._warm_up_failures = 0
        self._new_failures = 0
        self._bursts = 0
        self._burst_started_at = -math.inf
        self._failed_at = -math.inf

        self._started_at: float | None = None
        self._old_at_start = RequestOutcomes()
        self._old_lifetime = RequestOutcomes()
        self._earlier_ages: list[float] = []
        """How many seconds before the rollout the old version has failed, oldest first."""
        self._old_positions: deque[int] = deque(maxlen=MAX_RECENT_REQUESTS)
        """How many requests the old version had handled before each of its failures during the rollout."""

    def read_endpoints(
        self, recent: Sequence[FailedRequest], replicas: Mapping[str, Replica], wall_time: float
    ) -> None:
        """Assign the service's new failures to the versions that their replicas run now."""
        unread = list(takewhile(lambda failure: failure is not self._last_read, reversed(recent)))
        for failure in reversed(unread):
            self._last_read = failure
            replica = replicas.get(failure.replica)
            if replica is None or failure.at < self._not_before:
                continue

            version = replica.version.number
            if version in self._endpoints:
                path = mask_identifiers(failure.path)
                self._endpoints[version].append(FailedEndpoint(failure.method, path, failure.status))
            if version == self._old and self._started_at is None:
                self._earlier_ages.append(wall_time - failure.at)

    def observe(self, stats: VersionStats, now: float) -> FailureHistory:
        """Return the history up to `now`, in monotonic seconds. Call `read_endpoints` first."""
        old = stats.get_old_lifetime()
        _, new = stats.get_outcomes()
        if self._started_at is None:
            self._started_at = now
            self._old_at_start = self._old_lifetime = old

        self._count_bursts(stats.list_new_upstreams(), new.failures, now)

        added = min(old.failures - self._old_lifetime.failures, MAX_RECENT_REQUESTS)
        self._old_positions.extend([self._old_lifetime.total] * added)
        self._old_lifetime = old

        requests = old.total - self._old_at_start.total + new.total
        requests_per_second = requests / max(1.0, now - self._started_at)
        return FailureHistory(
            warm_up_failures=self._warm_up_failures,
            bursts=self._bursts,
            quiet_seconds=now - self._failed_at,
            old_lifetime=old,
            old_recent_rate=self._estimate_old_recent_rate(requests_per_second),
            new_endpoints=Counter(self._endpoints[self._new]),
            old_endpoints=Counter(self._endpoints[self._old]),
        )

    def _count_bursts(self, upstreams: Sequence[Upstream], failures: int, now: float) -> None:
        added = failures - self._new_failures
        self._new_failures = failures
        if added > 0:
            self._failed_at = now

        for upstream in set(upstreams) - self._warm_upstreams:
            if upstream.failures or upstream.successes >= _WARM_UP_REQUESTS:
                self._warm_upstreams.add(upstream)
            if upstream.failures and added > 0:
                self._warm_up_failures += 1
                added -= 1

        if added > 0 and now - self._burst_started_at >= _BURST_SECONDS:
            self._bursts += 1
            self._burst_started_at = now

    def _estimate_old_recent_rate(self, requests_per_second: float) -> float:
        """Return the highest error rate that the old version has had from one of its failures until now."""
        # Only the times of the failures before the rollout are known, so the present traffic stands in for
        # the number of requests between them.
        earlier = [self._old_at_start.total - age * requests_per_second for age in self._earlier_ages]
        latest_first = [*earlier, *self._old_positions][::-1][: self._old_lifetime.failures]

        rates = []
        for count, position in enumerate(latest_first, start=1):
            requests = max(count, self._old_lifetime.total - max(0.0, position))

            # An estimate that is too low would blame the new version for an outage, so it is raised by about
            # two standard deviations.
            is_estimate = count > len(self._old_positions)
            margin = 2 * math.sqrt(count - 1) if is_estimate else 0.0
            rates.append((count + margin) / requests)

        # A single failure is no sign of an outage.
        return max(rates[1:], default=0.0)
