"""Decides whether a replica that has failed requests is ejected. No I/O."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto

from loadbalancer.fleet.rules.health.backups import fails_often
from loadbalancer.fleet.rules.health.outlier_detection import (
    OUTLIER_WINDOW_SECONDS,
    STREAK_PATIENCE_FACTOR,
    are_most_failing,
    is_outlier,
    may_most_be_failing,
)
from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode

STUCK_REASON = Reason("it completed no request, while the other replicas completed theirs", ReasonCode.STUCK)
STUCK_PRIMARY_REASON = Reason("it completed no request, so its backup takes over", ReasonCode.STUCK)

_HALF_OPEN_STREAK = 2


@dataclass(frozen=True, slots=True)
class EjectionEvidence:
    """How one replica's requests have fared, and those of the others in rotation.

    Args:
        streak: The replica's consecutive failures.
        own: Its requests in the last `OUTLIER_WINDOW_SECONDS`.
        others: Those of each other replica.
        others_during_streak: Each other replica's requests since the streak began. With little traffic, those
            of the last seconds are too few, and dominated by the time before an outage.
        was_outage: Whether the previous verdict was `Keep.SHARED_OUTAGE`.
        seems_stuck: See `stuck_detection`.
        has_backup_replica: Whether a backup could take over. See `backups`.
        since_first_failure: The part of `own` that begins with its first failure.
        judged_failures: The consecutive failures before `streak`, which have not led to an ejection.
        is_half_open: Whether the replica has had no success since it returned from an ejection. As with a
            half-open circuit breaker, a shorter streak then suffices.
    """

    streak: int
    own: RequestOutcomes
    others: Sequence[RequestOutcomes]
    others_during_streak: Sequence[RequestOutcomes]
    was_outage: bool = False
    seems_stuck: bool = False
    has_backup_replica: bool = False
    since_first_failure: RequestOutcomes = field(default_factory=RequestOutcomes)
    judged_failures: int = 0
    is_half_open: bool = False


@dataclass(frozen=True, slots=True)
class Eject:
    """The verdict that a replica leaves the rotation."""

    reason: Reason


class Keep(Enum):
    """Why a replica stays in rotation."""

    HEALTHY = auto()
    SHARED_OUTAGE = auto()
    UNDECIDED = auto()
    """Further requests have to show whether the other replicas fail too."""


def judge_ejection(evidence: EjectionEvidence, eject_after: int) -> Eject | Keep:
    """Return the verdict on a replica. `eject_after` is the streak that suffices if the others work."""
    if evidence.seems_stuck:
        is_alone = evidence.has_backup_replica and not any(others.successes for others in evidence.others)
        return Eject(STUCK_PRIMARY_REASON if is_alone else STUCK_REASON)

    # A backup cannot show that it works until all primaries are ejected, so no comparison is made.
    has_streak = evidence.streak >= compute_streak_limit(eject_after, is_half_open=evidence.is_half_open)
    if has_streak and evidence.has_backup_replica:
        return Eject(_describe_streak(evidence))
    if fails_too_many(evidence, eject_after):
        latest = evidence.since_first_failure
        return Eject(Reason.from_source(f"{latest.failures} of its last {latest.total} requests failed"))

    # If most replicas fail, the cause is something that they share, such as a database. An ejection would
    # only move this replica's requests to others that fail too.
    if are_most_failing(evidence.others):
        return Keep.SHARED_OUTAGE
    if has_streak and are_most_failing(evidence.others_during_streak, min_requests=1):
        return Keep.SHARED_OUTAGE

    stands_out = is_outlier(evidence.own, evidence.others)
    if has_streak and not stands_out and _should_wait(evidence, eject_after):
        return Keep.UNDECIDED
    if has_streak:
        return Eject(_describe_streak(evidence))
    if stands_out:
        return Eject(_describe_outlier(evidence.own, sum(evidence.others, RequestOutcomes())))
    return Keep.HEALTHY


def compute_streak_limit(eject_after: int, *, is_half_open: bool) -> int:
    """Return how many consecutive failures call for a verdict."""
    return min(eject_after, _HALF_OPEN_STREAK) if is_half_open else eject_after


def fails_too_many(evidence: EjectionEvidence, eject_after: int) -> bool:
    """Return whether a backup should take over from a primary that still serves some requests."""
    # Failures on other replicas point to a broken page. `is_outlier` then has something to compare.
    if not evidence.has_backup_replica or any(others.failures for others in evidence.others):
        return False

    # The successes from before a fault would hide it for seconds. Without them, chance is harder to rule out.
    is_sudden = fails_often(evidence.since_first_failure, 2 * eject_after)
    return is_sudden or fails_often(evidence.own, eject_after)


def may_eject_another(running: int, out_of_rotation: int) -> bool:
    """Return whether at least half of the running replicas would still be in rotation."""
    return 2 * (out_of_rotation + 1) <= running


def _should_wait(evidence: EjectionEvidence, eject_after: int) -> bool:
    if evidence.streak >= STREAK_PATIENCE_FACTOR * eject_after:
        return False

    # There is no point in waiting if the others get no traffic, as with a single sticky client.
    have_traffic = any(outcomes.total for outcomes in (*evidence.others, *evidence.others_during_streak))
    return (have_traffic or evidence.was_outage) and may_most_be_failing(evidence.others_during_streak)


def _describe_streak(evidence: EjectionEvidence) -> Reason:
    since = " since its last ejection" if evidence.is_half_open else ""
    return Reason.from_source(f"{evidence.judged_failures + evidence.streak} failed requests in a row{since}")


def _describe_outlier(own: RequestOutcomes, rest: RequestOutcomes) -> Reason:
    return Reason.from_source(
        f"{own.failures} of {own.total} requests failed in {OUTLIER_WINDOW_SECONDS:g} s, "
        f"and {rest.failures} of {rest.total} on the other replicas"
    )
