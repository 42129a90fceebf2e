"""Outlier detection: distinguishes one failing replica from a service-wide failure. No I/O.

A replica that fails all writes but serves all reads rarely fails several consecutive requests. Its failure
rate over a window is therefore compared with the combined rate of the other replicas. If they are failing
too, ejecting the replica would not help.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import replace

from loadbalancer.fleet.rules.health.failure_rates import has_higher_failure_rate
from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes
from loadbalancer.routing.upstream import Upstream

OUTLIER_WINDOW_SECONDS = 10.0
"""The window over which failure rates are compared."""

OUTLIER_LIKELIHOOD_RATIO = 10_000.0
"""Likelihood ratio required to conclude that a replica fails more often than the others.

It is high because every replica is tested every second. With ten replicas at two requests per second and a 1
% failure rate, one is ejected by chance about every five days.
"""

FAILING_RATE = 0.5
"""A replica counts as failing in `are_most_failing` if at least this fraction of its recent requests failed.
"""

MIN_FAILING_REQUESTS = 5
"""Minimum number of requests before a replica can count as failing."""

STREAK_PATIENCE_FACTOR = 3
"""While the state of the other replicas is unknown, a replica is ejected only after this multiple of the
usual number of consecutive failures.
"""


class OutlierDetector:
    """Counts each upstream's successful and failed requests over the last `OUTLIER_WINDOW_SECONDS`."""

    def __init__(self) -> None:
        self._samples: dict[Upstream, deque[tuple[float, RequestOutcomes]]] = {}
        """For each upstream, the (time, cumulative request counts) samples within the window, preceded by the
        last sample before the window.
        """

    def record_sample(self, upstream: Upstream, now: float) -> None:
        """Sample an upstream's counters. Call this periodically, with `now` in seconds."""
        samples = self._samples.setdefault(upstream, deque())
        samples.append((now, count_blamed(upstream)))
        while len(samples) > 1 and samples[1][0] <= now - OUTLIER_WINDOW_SECONDS:
            samples.popleft()

    def forget(self, upstream: Upstream) -> None:
        """Discard an upstream's samples."""
        self._samples.pop(upstream, None)

    def recent_outcomes(self, upstream: Upstream) -> RequestOutcomes:
        """Return the numbers of an upstream's successful and failed requests in about the last
        `OUTLIER_WINDOW_SECONDS`.
        """
        samples = self._samples.get(upstream)
        return count_blamed(upstream) - samples[0][1] if samples else RequestOutcomes()

    def outcomes_since_first_failure(self, upstream: Upstream) -> RequestOutcomes:
        """Like `recent_outcomes`, without the seconds before the first failure."""
        samples = [outcomes for _, outcomes in self._samples.get(upstream, ())]
        earlier = [outcomes for outcomes in samples if outcomes.failures == samples[0].failures]
        return count_blamed(upstream) - earlier[-1] if earlier else RequestOutcomes()


def count_blamed(upstream: Upstream) -> RequestOutcomes:
    """Return an upstream's counts, with only those failures that are blamed on the replica."""
    counts = RequestOutcomes.from_upstream(upstream)
    return replace(counts, failures=counts.failures - counts.isolated_failures, isolated_failures=0)


def is_outlier(outcomes: RequestOutcomes, others: Sequence[RequestOutcomes]) -> bool:
    """Return whether a replica fails significantly more often than all other replicas combined."""
    rest = sum(others, RequestOutcomes())
    return rest.total > 0 and has_higher_failure_rate(
        outcomes, rest, likelihood_ratio=OUTLIER_LIKELIHOOD_RATIO
    )


def are_most_failing(others: Sequence[RequestOutcomes], min_requests: int = MIN_FAILING_REQUESTS) -> bool:
    """Return whether most of the other replicas are failing, which indicates a service-wide problem."""
    failing = sum(
        outcomes.total >= min_requests and outcomes.failure_rate >= FAILING_RATE for outcomes in others
    )
    return 2 * failing > len(others)


def may_most_be_failing(others: Sequence[RequestOutcomes]) -> bool:
    """Return whether most of the other replicas are failing or have had no request that would show it."""
    return 2 * sum(not outcomes.total or outcomes.failure_rate >= FAILING_RATE for outcomes in others) > len(
        others
    )
