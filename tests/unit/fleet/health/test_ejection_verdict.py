"""Which evidence gets a replica ejected, and which requests are a part of that evidence."""

import pytest

from loadbalancer.fleet.rules.health.backups import BackupReplicaHistory, have_others_failed_too
from loadbalancer.fleet.rules.health.ejection_verdict import (
    STUCK_PRIMARY_REASON,
    STUCK_REASON,
    Eject,
    EjectionEvidence,
    Keep,
    judge_ejection,
)
from loadbalancer.fleet.rules.health.outlier_detection import OutlierDetector
from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes
from loadbalancer.routing.upstream import Upstream

# The first two arguments of `RequestOutcomes` are the successes and the failures.
IDLE = RequestOutcomes()
WORKING = RequestOutcomes(50, 0)
FAILING = RequestOutcomes(0, 50)
ONE_SUCCESS = RequestOutcomes(1, 0)
ONE_FAILURE = RequestOutcomes(0, 1)
OUTLIER = RequestOutcomes(20, 20)

HEALTHY, SHARED_OUTAGE, UNDECIDED = Keep


def make_evidence(streak=0, own=IDLE, others=(WORKING,), during=(ONE_SUCCESS,), **fields):
    return EjectionEvidence(streak, own, others, during, **fields)


def make_primary_evidence(others=(IDLE,), **fields):
    """Return the evidence about a replica beside an idle backup."""
    return make_evidence(others=others, during=[IDLE], has_backup_replica=True, **fields)


VERDICTS = {
    "a short streak": (make_evidence(4), HEALTHY),
    "a full streak": (make_evidence(5), Eject),
    "one failure while half-open": (make_evidence(1, is_half_open=True), HEALTHY),
    "two failures while half-open": (make_evidence(2, is_half_open=True), Eject),
    "an outlier needs no streak": (make_evidence(own=OUTLIER, during=[IDLE]), Eject),
    "an outlier needs others with requests": (make_evidence(own=OUTLIER, others=[IDLE]), HEALTHY),
    "most others fail": (make_evidence(5, others=[FAILING, FAILING, WORKING]), SHARED_OUTAGE),
    "only half of them fail": (make_evidence(5, others=[FAILING, WORKING]), Eject),
    "they fail half of their requests": (make_evidence(5, others=[RequestOutcomes(3, 3)]), SHARED_OUTAGE),
    "they fail less than half": (make_evidence(5, others=[RequestOutcomes(4, 3)]), Eject),
    "five requests show that they fail": (make_evidence(5, others=[RequestOutcomes(0, 5)]), SHARED_OUTAGE),
    "four requests do not": (make_evidence(5, others=[RequestOutcomes(0, 4)]), Eject),
    "one request does during the streak": (make_evidence(5, during=[ONE_FAILURE]), SHARED_OUTAGE),
    "but it does not excuse an outlier": (make_evidence(1, OUTLIER, during=[ONE_FAILURE]), Eject),
    "the others had no request during the streak": (make_evidence(5, during=[IDLE]), UNDECIDED),
    "only half of them had none": (make_evidence(5, during=[IDLE, ONE_SUCCESS]), Eject),
    "one had none and one fails": (make_evidence(5, others=[IDLE], during=[IDLE, OUTLIER]), UNDECIDED),
    "the wait goes on": (make_evidence(14, during=[IDLE]), UNDECIDED),
    "the wait ends at three streaks": (make_evidence(15, during=[IDLE]), Eject),
    "an outlier does not wait": (make_evidence(5, OUTLIER, during=[IDLE]), Eject),
    "nobody waits for others without traffic": (make_evidence(5, others=[IDLE], during=[IDLE]), Eject),
    "except in an outage": (make_evidence(5, others=[IDLE], during=[IDLE], was_outage=True), UNDECIDED),
    "a stuck replica needs no failure": (make_evidence(seems_stuck=True), Eject),
    "a backup takes over from failing primaries": (make_primary_evidence([FAILING], streak=5), Eject),
    "but not after a short streak": (make_primary_evidence(streak=4), HEALTHY),
    "a primary fails often": (make_primary_evidence(own=RequestOutcomes(9, 6)), Eject),
    "it fails less often": (make_primary_evidence(own=RequestOutcomes(10, 6)), HEALTHY),
    "it has enough failures": (make_primary_evidence(own=RequestOutcomes(1, 5)), Eject),
    "it has too few": (make_primary_evidence(own=RequestOutcomes(1, 4)), HEALTHY),
    "it fails suddenly": (make_primary_evidence(since_first_failure=RequestOutcomes(10, 10)), Eject),
    "that may be chance": (make_primary_evidence(since_first_failure=RequestOutcomes(9, 9)), HEALTHY),
    "a page is broken": (make_primary_evidence([IDLE, ONE_FAILURE], own=RequestOutcomes(9, 6)), HEALTHY),
}


@pytest.mark.parametrize(("evidence", "expected"), VERDICTS.values(), ids=VERDICTS)
def test_verdict(evidence, expected):
    verdict = judge_ejection(evidence, eject_after=5)

    assert (Eject if isinstance(verdict, Eject) else verdict) is expected


@pytest.mark.parametrize(
    ("has_backup_replica", "others", "reason"),
    [
        (True, [IDLE], STUCK_PRIMARY_REASON),
        (True, [IDLE, WORKING], STUCK_REASON),
        (False, [IDLE], STUCK_REASON),
    ],
    ids=["backup", "backup and working primary", "no backup"],
)
def test_reason_of_a_stuck_replica_names_who_takes_over(has_backup_replica, others, reason):
    evidence = make_evidence(others=others, seems_stuck=True, has_backup_replica=has_backup_replica)

    assert judge_ejection(evidence, eject_after=5) == Eject(reason)


def make_upstream():
    return Upstream("Server-1", 1, "replica", 80)


def record_responses(upstream, successes=0, failures=0):
    for status in [200] * successes + [500] * failures:
        upstream.record_answer(status)


def test_recent_outcomes_cover_ten_seconds():
    detector, upstream = OutlierDetector(), make_upstream()
    for second in range(31):
        record_responses(upstream, successes=2, failures=1)
        detector.record_sample(upstream, second)

    assert detector.recent_outcomes(upstream) == RequestOutcomes(20, 10)

    detector.forget(upstream)
    assert detector.recent_outcomes(upstream) == detector.outcomes_since_first_failure(upstream) == IDLE


def test_outcomes_since_the_first_failure_leave_out_the_seconds_before_it():
    detector, upstream = OutlierDetector(), make_upstream()
    for second, failures in enumerate([7, 0, 0, 1, 2]):
        record_responses(upstream, successes=10, failures=failures)
        detector.record_sample(upstream, second)

    assert detector.outcomes_since_first_failure(upstream) == RequestOutcomes(20, 3)


def test_failures_of_a_single_key_are_not_blamed_on_the_replica():
    detector, upstream = OutlierDetector(), make_upstream()
    detector.record_sample(upstream, 0)
    record_responses(upstream, successes=3, failures=1)
    upstream.record_isolated_failures(50)

    assert detector.recent_outcomes(upstream) == RequestOutcomes(3, 1)


@pytest.mark.parametrize(
    ("successes", "failures", "overdue", "seems_to_work"),
    [
        pytest.param(0, 4, 4, True, id="little trouble"),
        pytest.param(0, 5, 0, False, id="it fails"),
        pytest.param(0, 0, 5, False, id="it hangs"),
        pytest.param(1, 0, 50, True, id="it serves some requests"),
    ],
)
def test_backup_is_distrusted_for_a_minute_after_its_own_trouble(successes, failures, overdue, seems_to_work):
    backup = make_upstream()
    history = BackupReplicaHistory(backup)
    assert history.seems_to_work(eject_after=5), "nothing is known yet"

    history.record_sample(0)
    record_responses(backup, successes, failures)
    backup.work.stall.record_unanswered([], backup.successes, overdue, overdue)
    history.record_sample(60)
    assert history.seems_to_work(eject_after=5) is seems_to_work

    history.record_sample(61)
    assert history.seems_to_work(eject_after=5)


@pytest.mark.parametrize(("successes", "expected"), [(9, True), (10, False)])
def test_failures_have_moved_if_the_others_fail_a_tenth_of_their_requests(successes, expected):
    assert have_others_failed_too(RequestOutcomes(successes, 1)) is expected
