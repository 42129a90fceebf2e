"""Which unanswered requests make a replica a suspect. `test_stuck.py` has the scenarios."""

import pytest

from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes
from loadbalancer.fleet.rules.health.stuck_detection import (
    StallHistory,
    compute_grace,
    count_futile_restarts,
    is_proven_stuck,
    seems_stuck,
    seems_stuck_alone,
)
from loadbalancer.fleet.rules.health.unanswered_requests import UnansweredHistory, leaves_more_unanswered
from loadbalancer.routing.upstream import Upstream
from loadbalancer.routing.work import Stall


def make_outcomes(successes, unanswered):
    return RequestOutcomes(successes, unanswered=unanswered)


@pytest.mark.parametrize(
    ("own", "keys", "others", "expected"),
    [
        pytest.param((0, 5), 5, [(3, 0), (2, 0)], True, id="stuck"),
        pytest.param((1, 50), 32, [(9, 0), (9, 0)], False, id="one success"),
        pytest.param((0, 4), 5, [(9, 0), (9, 0)], False, id="few requests"),
        pytest.param((0, 50), 4, [(9, 0), (9, 0)], False, id="few keys"),
        pytest.param((0, 5), 5, [(0, 0), (0, 0)], False, id="idle others"),
        pytest.param((0, 5), 5, [(2, 0), (2, 0)], False, id="others with few successes"),
        pytest.param((0, 10), 5, [(9, 2)], False, id="five times as many as the others"),
        pytest.param((0, 11), 5, [(9, 2)], True, id="more than five times as many"),
        pytest.param((0, 50), 31, [(900, 40), (0, 40)], False, id="long polls everywhere"),
        pytest.param((0, 50), 5, [(31, 0), (0, 50)], False, id="two that may have long polls"),
        pytest.param((0, 50), 5, [(32, 0), (0, 50)], True, id="two stuck while clients stay elsewhere"),
        pytest.param((0, 50), 32, [(9000, 90), (0, 50)], True, id="two stuck on a large site"),
        pytest.param((0, 50), 32, [(950, 50)], False, id="many clients give up everywhere"),
        pytest.param((0, 50), 32, [(10, 40), (10, 40)], False, id="overload"),
    ],
)
def test_suspicion(own, keys, others, expected):
    rest = [make_outcomes(*counts) for counts in others]

    assert seems_stuck(make_outcomes(*own), keys, rest, eject_after=5) is expected


@pytest.mark.parametrize(
    ("own", "keys", "overdue", "successes_of_primaries", "expected"),
    [
        pytest.param((0, 5), 1, 5, [0, 0], True, id="no primary serves"),
        pytest.param((1, 5), 5, 5, [], False, id="one success"),
        pytest.param((0, 4), 5, 5, [], False, id="few requests"),
        pytest.param((0, 50), 5, 4, [], False, id="impatient clients"),
        pytest.param((0, 5), 4, 5, [0, 1], False, id="few keys while another primary serves"),
        pytest.param((0, 5), 5, 5, [0, 1], True, id="many keys while another primary serves"),
    ],
)
def test_suspicion_beside_a_backup(own, keys, overdue, successes_of_primaries, expected):
    primaries = [RequestOutcomes(successes) for successes in successes_of_primaries]

    assert seems_stuck_alone(make_outcomes(*own), keys, overdue, primaries, eject_after=5) is expected


def test_replicas_are_compared_over_their_latest_samples():
    history, old, new = StallHistory(), Upstream("old", 1, "replica", 80), Upstream("new", 2, "replica", 81)
    for _ in range(40):
        old.record_answer(200)
        history.record_sample([old])

    new.record_answer(500)
    assert history.record_sample([old, new]) == [RequestOutcomes(successes=14), RequestOutcomes(failures=1)]

    history.clear()
    assert history.record_sample([old, new]) == [RequestOutcomes()] * 2


@pytest.mark.parametrize(("rescued", "expected"), [(4, False), (5, True)])
def test_proof_needs_enough_reads_that_others_have_served(rescued, expected):
    assert is_proven_stuck(Stall(rescued_stateless=rescued), eject_after=5) is expected


@pytest.mark.parametrize(("working_seconds", "grace"), [(59, 480), (60, 60)])
def test_futile_restarts_double_the_wait_until_one_has_helped(working_seconds, grace):
    futile_restarts = count_futile_restarts(3, working_seconds, response_timeout=60)

    assert compute_grace(60, futile_restarts) == grace


# A replica that still serves some requests

WORKING = RequestOutcomes(successes=100)


def make_history(samples, others=WORKING):
    """Return the history after samples of the form (time, successes, overdue requests)."""
    history = UnansweredHistory()
    for now, successes, overdue in samples:
        history.record_sample(RequestOutcomes(successes, overdue=overdue), others, now)
    return history


FAULT = [(100, 0, 3), (102, 0, 3)]

HISTORIES = {
    "no unanswered request": ([(100, 5, 0), (110, 5, 0)], False),
    "enough of them, for long enough": ([(100, 0, 2), (102, 0, 1)], True),
    "too close together": ([(100, 0, 9), (101.9, 0, 9)], False),
    "successes from before the fault hide nothing": ([(99, 5000, 0), (100, 5000, 3), (102, 0, 3)], True),
    "later ones count": ([(100, 0, 3), (102, 5000, 3)], False),
    "a few successes are no recovery": ([*FAULT, (103, 20, 0), (104, 19, 0)], True),
    "forty are": ([*FAULT, (103, 20, 0), (104, 20, 0)], False),
    "but only in a row": ([*FAULT, (103, 20, 0), (104, 0, 1), (105, 20, 0)], True),
    "a short silence is no recovery": ([*FAULT, (221, 0, 0)], True),
    "two minutes are": ([*FAULT, (222, 0, 0)], False),
    "the next fault starts over": ([*FAULT, (222, 0, 0), (223, 0, 9)], False),
}


@pytest.mark.parametrize(("samples", "expected"), HISTORIES.values(), ids=HISTORIES)
def test_replica_stands_out_while_it_keeps_leaving_requests_unanswered(samples, expected):
    assert make_history(samples).stands_out is expected


def test_two_unanswered_requests_are_not_persistent():
    assert not make_history([(100, 0, 1), (110, 0, 1)]).is_persistent


def test_long_polls_on_all_replicas_make_none_stand_out():
    history = make_history(FAULT, others=RequestOutcomes(successes=10, overdue=6))

    assert history.is_persistent
    assert not history.stands_out


def test_both_sides_are_counted_from_the_first_unanswered_request_after_a_recovery():
    history = make_history([*FAULT, (103, 40, 0), (104, 7, 1), (105, 2, 0)])

    assert history.own == RequestOutcomes(successes=2, overdue=1)
    assert history.others == RequestOutcomes(successes=200)
    assert history.lifetime == RequestOutcomes(successes=49, overdue=7)


@pytest.mark.parametrize(
    ("own", "baseline", "expected"),
    [
        pytest.param((1000, 501), (1000, 100), True, id="more than five times the odds"),
        pytest.param((1000, 500), (1000, 100), False, id="five times the odds"),
        pytest.param((10, 3), (10, 0), False, id="chance"),
    ],
)
def test_far_more_unanswered_requests(own, baseline, expected):
    sides = [RequestOutcomes(successes, overdue=overdue) for successes, overdue in (own, baseline)]

    assert leaves_more_unanswered(*sides) is expected
