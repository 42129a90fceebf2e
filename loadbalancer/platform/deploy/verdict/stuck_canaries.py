"""Finds the replicas of a new version that leave requests unanswered, where the old version answers them.

Such requests have no status, so the error rate does not show them.

A canary is also compared with the replica that it has replaced, whose keys and long polls it inherits.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass

from loadbalancer.fleet.health.reporting import sample_unanswered
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes
from loadbalancer.fleet.rules.health.unanswered_requests import (
    MIN_UNANSWERED,
    UnansweredHistory,
    has_far_higher_odds,
    leaves_more_unanswered,
)
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.routing.work import STALL_SECONDS

CHECK_INTERVAL_SECONDS = 0.25
"""The minimum time between two checks. The rollout of a large pool takes many more steps than that."""

MIN_CANARY_UNANSWERED = 5
"""A rollback needs more unanswered requests than a warning does."""

LONG_WAIT_FACTOR = 2
"""A wait is unusual if it is this many times as long as any that was seen at the old version."""


@dataclass(frozen=True, slots=True)
class CanaryFindings:
    """What the unanswered requests say about a new version.

    Args:
        stuck_reason: Why the version must be rolled back, or an empty string.
        waiting_since: When its oldest request was sent, if that has waited unusually long.
    """

    stuck_reason: str = ""
    waiting_since: float = math.inf


class StuckCanaryDetector:
    """Compares the replicas of the version number `new` with those of `old`, during one deployment."""

    def __init__(self, old: int | None, new: int) -> None:
        self._old = old
        self._new = new
        self._predecessors: dict[str, UnansweredHistory] = {}
        """The history of each replica's last instance of the old version, by hostname."""
        self._longest_old_wait = STALL_SECONDS
        self._checked_at = -math.inf
        self._findings = CanaryFindings()

    def check(self, replicas: Collection[Replica], now: float) -> CanaryFindings:
        """Return the current findings. Call this at every step, also before a canary serves."""
        if now - self._checked_at >= CHECK_INTERVAL_SECONDS:
            self._checked_at = now
            sample_unanswered(replicas, now)
            self._findings = self._compare_versions(replicas, now)
        return self._findings

    def _compare_versions(self, replicas: Collection[Replica], now: float) -> CanaryFindings:
        canaries = []
        is_old_serving = False
        for replica in replicas:
            instance = replica.serving_instance
            if instance is None or (upstream := instance.upstream) is None:
                continue

            if instance.version.number == self._new:
                canaries.append((upstream, instance.health.unanswered))
            elif instance.version.number == self._old:
                is_old_serving = True
                self._predecessors[upstream.hostname] = instance.health.unanswered
                self._longest_old_wait = max(self._longest_old_wait, now - (upstream.work.since or now))

        # Once the old version is gone, its last requests stand in for those of the other replicas.
        troubled = (history.own for history in self._predecessors.values() if history.is_persistent)
        last_of_old = sum(troubled, RequestOutcomes())

        for upstream, history in canaries:
            others = history.others if is_old_serving else last_of_old
            predecessor = self._predecessors.get(upstream.hostname) or UnansweredHistory()
            if is_canary_stuck(history, upstream.in_flight, predecessor, others):
                reason = (
                    f"{upstream.hostname} of the new version left {history.own.overdue_rate} unanswered, "
                    "far more than the old version"
                )
                return CanaryFindings(stuck_reason=Reason(reason, ReasonCode.STUCK))

        oldest = min((upstream.work.since or now for upstream, _ in canaries), default=now)
        has_old_answered = any(history.lifetime.successes for history in self._predecessors.values())
        if has_old_answered and now - oldest > LONG_WAIT_FACTOR * self._longest_old_wait:
            return CanaryFindings(waiting_since=oldest)
        return CanaryFindings()


def is_canary_stuck(
    history: UnansweredHistory, in_flight: int, predecessor: UnansweredHistory, others: RequestOutcomes
) -> bool:
    """Return whether a canary does far worse than both the other replicas and its predecessor."""
    if not history.is_persistent or history.own.overdue < MIN_CANARY_UNANSWERED:
        return False

    # The first long polls to end on a new replica are the abandoned ones. The rest may yet be answered.
    own = history.own + RequestOutcomes(successes=in_flight)

    # If the other replicas have the same trouble now, the cause is something that they share.
    if others.overdue and not leaves_more_unanswered(own, others):
        return False

    # A canary inherits its predecessor's keys and sticky clients, and with them perhaps all long polls.
    for earlier in (predecessor.own, predecessor.lifetime):
        if earlier.overdue >= MIN_UNANSWERED and not has_far_higher_odds(own, earlier):
            return False

    return leaves_more_unanswered(own, others + predecessor.lifetime)
