"""The verdict on a new version, and how a rollout follows it."""

from dataclasses import replace

import pytest

from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes
from loadbalancer.platform.deploy.rollout import ObservedReplica, RolloutConditions, RolloutStateMachine
from loadbalancer.platform.deploy.verdict.decision import Promote, RollBack, Wait, judge_version
from loadbalancer.platform.deploy.verdict.evidence import (
    Checkpoint,
    EndpointFailures,
    Evidence,
    FailedEndpoint,
    FailureHistory,
)
from loadbalancer.platform.state.deployment import DeploymentStage
from tests.support.fleet.deployment_records import make_deployment

CLEAN = RequestOutcomes(1000, 0)


NOW = 1000
UNVISITED = RequestOutcomes()


def fail(count, bursts, *, quiet=1, old_ages=(), **counts):
    """Return an endpoint's failures. The old version's came `old_ages` seconds before its last request."""
    counts.setdefault("old", len(old_ages))
    last_at = NOW - quiet
    old_times = [-age for age in old_ages]
    return EndpointFailures(
        count, bursts=bursts, first_at=last_at - 10, last_at=last_at, old_times=old_times, **counts
    )


def combine(endpoints, *, old=CLEAN, lifetime=None, successes=200, path="/order"):
    named = {FailedEndpoint("POST", f"{path}{number}", 500): each for number, each in enumerate(endpoints)}
    new = RequestOutcomes(successes, sum(each.new for each in endpoints))
    return Evidence(old, new, FailureHistory(named, lifetime or old), bake=10)


def make_evidence(failures, bursts, **options):
    return combine([fail(failures, bursts)], **options)


def judge(evidence, waited, is_final):
    return judge_version(evidence, Checkpoint(is_final, NOW - waited), NOW)


FEW_ERRORS = RequestOutcomes(1000, 20)
LONG_LIFE = RequestOutcomes(10**5, 20)
LAST_SECONDS = range(20)


@pytest.mark.parametrize("is_final", [False, True])
@pytest.mark.parametrize(
    ("evidence", "waited", "expected"),
    [
        pytest.param(make_evidence(0, 0), 0, Promote, id="clean"),
        pytest.param(make_evidence(1, 1), 0, Wait, id="one failure"),
        pytest.param(combine([fail(1, 1, quiet=40)]), 30, Promote, id="recovered"),
        pytest.param(combine([fail(2, 2, quiet=40)]), 30, Wait, id="two bursts take longer to recover"),
        pytest.param(
            combine([fail(1, 1, quiet=40), fail(4, 4, old=20)], old=FEW_ERRORS),
            30,
            Promote,
            id="recovered beside an old fault",
        ),
        pytest.param(make_evidence(2, 2), 60, Promote, id="time is up"),
        pytest.param(make_evidence(10, 1, successes=20), 0, Wait, id="small burst"),
        pytest.param(make_evidence(30, 1), 0, RollBack, id="large burst"),
        pytest.param(combine([fail(30, 0, warm_ups=30)]), 0, Wait, id="many cold instances"),
        pytest.param(make_evidence(3, 3), 0, RollBack, id="repeated"),
        pytest.param(
            make_evidence(3, 3, old=RequestOutcomes(10**6), successes=10**5), 0, RollBack, id="diluted"
        ),
        pytest.param(combine([fail(1, 1)] * 6), 60, Promote, id="slow scanner"),
        pytest.param(combine([fail(1, 1)] * 20), 0, RollBack, id="another path each time"),
        pytest.param(combine([fail(1, 1)] * 20, successes=1000), 60, RollBack, id="the same, diluted"),
        pytest.param(
            combine([fail(1, 1)] * 20, old=FEW_ERRORS, successes=1000), 60, Promote, id="bots as before"
        ),
        pytest.param(combine([fail(5, 5, old=20)], old=FEW_ERRORS), 0, Promote, id="as before"),
        pytest.param(
            combine([fail(5, 5), fail(0, 0, old=20)], old=FEW_ERRORS), 0, RollBack, id="old errors elsewhere"
        ),
        pytest.param(
            combine([fail(30, 5, old_ages=LAST_SECONDS)], old=LONG_LIFE), 0, Wait, id="recent outage"
        ),
        pytest.param(
            combine([fail(99, 5, old_ages=LAST_SECONDS)], old=LONG_LIFE),
            0,
            RollBack,
            id="worse than the outage",
        ),
        pytest.param(
            combine([fail(30, 5), fail(0, 0, old_ages=LAST_SECONDS)], old=LONG_LIFE),
            0,
            RollBack,
            id="outage elsewhere",
        ),
        pytest.param(
            combine([fail(30, 5, old_ages=range(600, 620))], old=LONG_LIFE), 0, RollBack, id="past outage"
        ),
        pytest.param(
            combine([fail(5, 5, old_ages=(1, 2))], old=LONG_LIFE), 0, RollBack, id="two old failures"
        ),
        pytest.param(
            combine([fail(5, 5, old=20, old_concurrent=20)], old=FEW_ERRORS, lifetime=LONG_LIFE),
            0,
            Promote,
            id="both fail now",
        ),
        pytest.param(
            combine([fail(30, 5, old=5000)], lifetime=RequestOutcomes(5000, 5000)),
            0,
            RollBack,
            id="old version has recovered",
        ),
        pytest.param(
            combine([fail(70, 5, old_ages=LAST_SECONDS)], old=LONG_LIFE), 0, Wait, id="lasting outage"
        ),
        pytest.param(
            make_evidence(3, 3, old=RequestOutcomes(30), lifetime=CLEAN), 0, RollBack, id="clean lifetime"
        ),
        pytest.param(
            combine([fail(4, 4, old=1)], old=RequestOutcomes(300, 1)), 60, Promote, id="unproven, and not new"
        ),
        pytest.param(make_evidence(5, 5, old=UNVISITED), 59, Wait, id="unvisited"),
        pytest.param(make_evidence(5, 5, old=UNVISITED), 60, RollBack, id="unvisited at the limit"),
        pytest.param(
            make_evidence(5, 5, old=UNVISITED, successes=1000), 60, Promote, id="unvisited, rare errors"
        ),
        pytest.param(
            combine([fail(5, 5, quiet=40)], old=UNVISITED), 60, Promote, id="unvisited, quiet again"
        ),
        pytest.param(make_evidence(16, 9, old=RequestOutcomes(0, 3)), 60, RollBack, id="only bots visited"),
        pytest.param(
            combine([fail(8, 4), fail(8, 4)], old=RequestOutcomes(0, 3)),
            60,
            Promote,
            id="bots, and scattered",
        ),
        pytest.param(replace(make_evidence(5, 5), bake=0), 0, Promote, id="no bake time"),
        pytest.param(replace(make_evidence(5, 5), has_old_served=False), 0, Promote, id="first version"),
        pytest.param(replace(make_evidence(50, 5), is_old_down=True), 0, Promote, id="old version is down"),
    ],
)
def test_verdict_at_a_checkpoint(evidence, waited, expected, is_final):
    assert isinstance(judge(evidence, waited, is_final), expected)


@pytest.mark.parametrize(("is_final", "expected"), [(False, Promote), (True, Wait)])
def test_quiet_canary_must_also_be_quiet_with_all_the_traffic(is_final, expected):
    assert isinstance(judge(combine([fail(1, 1, quiet=40)]), 10, is_final), expected)


def test_outage_that_explains_the_failures_leaves_a_warning():
    assert judge(combine([fail(30, 5, old_ages=LAST_SECONDS)], old=LONG_LIFE), 60, is_final=True).warning


@pytest.mark.wording
def test_rollback_says_what_to_do_after_an_outage():
    assert "deploy again" in judge_version(make_evidence(3, 3)).reason


def test_reason_names_the_suspect_instead_of_a_bots_more_frequent_errors():
    bots = [fail(20, 5, old=100) for _ in range(3)]
    reason = judge_version(combine([*bots, fail(5, 5)], old=RequestOutcomes(1000, 300))).reason
    assert [f"/order{number}" in reason for number in range(4)] == [False, False, False, True]


def test_reason_names_all_failures_if_there_can_be_no_suspect():
    assert "/order0" in judge_version(replace(make_evidence(50, 5), bake=0)).reason


def test_path_cannot_control_a_terminal():
    reason = judge_version(make_evidence(3, 3, path="/a\x1b[2J\x9b")).reason
    assert "/a" in reason
    assert reason.isprintable()


def step(machine, versions, evidence, now, may_finish=True):
    replicas = [ObservedReplica(f"s{number}", version) for number, version in enumerate(versions)]
    conditions = RolloutConditions(history=evidence.history, may_finish=may_finish)
    machine.step(replicas, evidence.old, evidence.new, now, conditions)
    return machine.stage


@pytest.fixture
def baked():
    machine = RolloutStateMachine(make_deployment(1, 2, bake=10))
    for now in (0, 10):
        step(machine, [2, 1], make_evidence(0, 0), now)
    return machine


@pytest.mark.parametrize(
    ("failures", "stage"), [(2, DeploymentStage.DONE), (3, DeploymentStage.ROLLING_BACK)]
)
def test_doubt_holds_the_end_after_the_last_replacement(baked, failures, stage):
    assert step(baked, [2, 2], make_evidence(1, 1), 11) is DeploymentStage.REPLACING
    assert not baked.is_complete
    assert step(baked, [2, 2], make_evidence(failures, failures), 71) is stage


@pytest.mark.parametrize("may_finish", [False, True])
def test_doubt_holds_a_project_until_its_services_may_finish(baked, may_finish):
    step(baked, [2, 2], make_evidence(0, 0), 11, may_finish=False)
    assert baked.is_complete

    step(baked, [2, 2], make_evidence(1, 1), 12, may_finish)
    assert baked.is_complete is may_finish
