"""The lengths of a replica's ejections, its trials, and its half-open state."""

from typing import NamedTuple

import pytest

from loadbalancer.fleet.rules.health.ejection_state import EjectionStateMachine
from loadbalancer.fleet.rules.health.ejection_verdict import Eject, EjectionEvidence, Keep
from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes
from loadbalancer.fleet.rules.reason_codes import Reason
from loadbalancer.fleet.rules.timing import PoolTiming

NOTHING = RequestOutcomes()
WORKING = RequestOutcomes(successes=10)
FAILING = RequestOutcomes(failures=10)
EJECT = Eject(Reason("it fails"))


class Ejection(NamedTuple):
    """One ejection: what has happened since the last one, and the requests that end during it."""

    after: float = 0
    successes: int = 0
    has_backup_replica: bool = False
    seems_stuck: bool = False
    own: RequestOutcomes = NOTHING
    others: RequestOutcomes = WORKING


PLAIN = Ejection()
BACKED = Ejection(has_backup_replica=True)
SHARED = Ejection(has_backup_replica=True, others=FAILING)
QUIET = Ejection(has_backup_replica=True, others=NOTHING)


def make_evidence(streak=5, judged_failures=0):
    return EjectionEvidence(streak, NOTHING, [], [], judged_failures=judged_failures)


def list_lengths(ejections, timing):
    """Return the seconds of each ejection as words. Those of a trial end with a question mark."""
    now, successes, lengths = 0, 0, []
    machine = EjectionStateMachine(now)
    for each in ejections:
        now, successes = now + each.after, successes + each.successes
        plan = machine.plan_ejection(
            timing, now, successes, has_backup_replica=each.has_backup_replica, seems_stuck=each.seems_stuck
        )
        lengths.append(f"{plan.seconds:g}{'?' if plan.is_trial else ''}")

        now += plan.seconds
        machine.record_readmission(plan, timing, now, each.own, each.others)
        machine.record_verdict(EJECT, make_evidence(), successes, was_ejected=True)
    return " ".join(lengths)


SEQUENCES = {
    "doubles up to the limit": ([PLAIN] * 5, "5 10 20 30 30"),
    "doubles whatever the others do": ([Ejection(others=FAILING)] * 2, "5 10"),
    "a short recovery resets nothing": ([PLAIN, Ejection(after=49, successes=1)], "5 10"),
    "a long recovery resets it": ([PLAIN, PLAIN, Ejection(after=50)], "5 10 5"),
    "a trial counts if the others work": ([BACKED] * 3, "2? 10 20"),
    "a trial repeats if they fail too": ([SHARED] * 3, "2? 2? 2?"),
    "a stuck replica gets no trial": ([BACKED._replace(seems_stuck=True)], "5"),
    "a trial without requests grows, and then counts": ([QUIET] * 4, "2? 4? 5? 10"),
    "its own request makes a trial count": ([QUIET._replace(own=FAILING), QUIET], "2? 10"),
    "requests shorten the trial again": ([QUIET, SHARED, SHARED], "2? 4? 2?"),
    "a recovery shortens it too": ([QUIET, QUIET._replace(after=50)], "2? 2?"),
    "a trial is forgotten sooner": ([BACKED, BACKED._replace(after=20, successes=1)], "2? 2?"),
    "but not at once": ([BACKED, BACKED._replace(after=19, successes=1)], "2? 10"),
    "nor while it is half-open": ([BACKED, BACKED._replace(after=49)], "2? 10"),
}


@pytest.mark.parametrize(("ejections", "lengths"), SEQUENCES.values(), ids=SEQUENCES)
def test_lengths_of_ejections(ejections, lengths):
    assert list_lengths(ejections, PoolTiming(eject=5, eject_max=30)) == lengths


def test_a_trial_without_requests_counts_once_it_is_as_long_as_an_ejection():
    assert list_lengths([QUIET] * 3, PoolTiming(eject=4)) == "2? 4? 8"


def test_a_trial_and_its_memory_are_no_longer_than_those_of_an_ejection():
    ejections = [BACKED, BACKED._replace(after=10, successes=1)]
    assert list_lengths(ejections, PoolTiming(eject=1)) == "1? 1?"


@pytest.mark.parametrize(
    ("verdict", "was_ejected", "later_successes", "is_half_open", "judged_failures", "was_outage"),
    [
        (EJECT, True, 0, True, 0, False),
        (EJECT, True, 1, False, 0, False),
        (EJECT, False, 0, False, 8, False),  # Too few replicas would have been left.
        (Keep.HEALTHY, False, 0, False, 8, False),
        (Keep.HEALTHY, False, 1, False, 0, False),
        (Keep.SHARED_OUTAGE, False, 0, False, 8, True),
    ],
)
def test_what_a_verdict_leaves_for_the_next(
    verdict, was_ejected, later_successes, is_half_open, judged_failures, was_outage
):
    machine = EjectionStateMachine(now=0)
    assert not machine.is_half_open(0)
    machine.record_verdict(verdict, make_evidence(streak=5, judged_failures=3), 7, was_ejected=was_ejected)

    successes = 7 + later_successes
    assert machine.is_half_open(successes) == is_half_open
    assert machine.count_judged_failures(successes) == judged_failures
    assert machine.was_outage == was_outage
