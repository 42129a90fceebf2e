"""Decides whether a backup, which is a replica of weight 0, may do better than its primaries. No I/O.

A backup gets no requests until its primaries are ejected, so they cannot be compared with it. It is therefore
taken to work, unless it has had the same trouble in the last minute.
"""

from collections import deque

from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes
from loadbalancer.routing.upstream import Upstream

BACKUP_WINDOW_SECONDS = 60.0

BACKUP_TRIAL_SECONDS = 2.0
"""The length of a *trial ejection*, which only has to show whether others do better than a primary."""

_SHARED_FAILURE_RATE = 0.1
"""A healthy service fails a smaller share of its requests than this."""

FREQUENT_FAILURE_RATE = 0.4
"""A replica that fails every page may still serve a static file for each. A broken page is usually rarer."""


class BackupReplicaHistory:
    """Samples of one replica's request counts over the last `BACKUP_WINDOW_SECONDS`."""

    def __init__(self, upstream: Upstream) -> None:
        self._upstream = upstream
        self._samples: deque[tuple[float, RequestOutcomes]] = deque()

    def record_sample(self, now: float) -> None:
        self._samples.append((now, RequestOutcomes.from_upstream(self._upstream)))
        while self._samples[0][0] < now - BACKUP_WINDOW_SECONDS:
            self._samples.popleft()

    def seems_to_work(self, eject_after: int) -> bool:
        if not self._samples:
            return True

        recent = RequestOutcomes.from_upstream(self._upstream) - self._samples[0][1]
        hangs = not recent.successes and recent.overdue >= eject_after
        return not hangs and not fails_often(recent, eject_after)


def fails_often(outcomes: RequestOutcomes, min_failures: int) -> bool:
    """Return whether a replica fails so many of its requests that no comparison is needed."""
    return outcomes.failures >= min_failures and outcomes.failure_rate >= FREQUENT_FAILURE_RATE


def have_others_failed_too(others: RequestOutcomes) -> bool:
    """Return whether the failures have moved with the traffic, to the replicas that took over in a trial."""
    return others.failures > 0 and others.failure_rate >= _SHARED_FAILURE_RATE
