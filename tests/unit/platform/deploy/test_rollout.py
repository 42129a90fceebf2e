"""The rollout state machine."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes
from loadbalancer.platform.deploy.rollout import (
    MAX_BACKOFF_SECONDS,
    MAX_ROLLBACK_ATTEMPTS,
    CancelReplacement,
    ObservedReplica,
    ReplaceReplica,
    RolloutAction,
    RolloutConditions,
    RolloutStateMachine,
)
from loadbalancer.platform.deploy.verdict.evidence import EndpointFailures, FailureHistory
from loadbalancer.platform.state.deployment import DeploymentStage, RollbackCause
from tests.support.assertions import assert_mentions
from tests.support.fleet.deployment_records import make_deployment, roll_back_manually

OLD, NEW = 1, 2
NO_REQUESTS = RequestOutcomes()


def fail_repeatedly(old: RequestOutcomes, new: RequestOutcomes) -> RolloutConditions:
    endpoint = EndpointFailures(new.failures, bursts=3, old=old.failures)
    return RolloutConditions(history=FailureHistory({None: endpoint}, old))


def make_replicas(*versions: int) -> list[ObservedReplica]:
    return [ObservedReplica(f"s{number}", version) for number, version in enumerate(versions, 1)]


def start_rollout(**options: float) -> RolloutStateMachine:
    return RolloutStateMachine(make_deployment(OLD, NEW, **options))  # type: ignore[arg-type]


def stage(machine: RolloutStateMachine) -> DeploymentStage:
    """Return the stage. For the attribute itself, mypy would assume that calls do not change it."""
    return machine.stage


def step(
    machine: RolloutStateMachine, replicas: list[ObservedReplica], now: float = 0.0
) -> list[RolloutAction]:
    return machine.step(replicas, NO_REQUESTS, NO_REQUESTS, now)


def test_bakes_canary_then_replaces_one_by_one() -> None:
    machine = start_rollout(bake=10)
    assert step(machine, make_replicas(OLD, OLD, OLD)) == [ReplaceReplica("s1", NEW)]
    coming = [ObservedReplica("s1", OLD, successor_version=NEW), *make_replicas(OLD, OLD, OLD)[1:]]
    assert step(machine, coming) == []
    assert step(machine, make_replicas(NEW, OLD, OLD), 5) == []
    assert stage(machine) is DeploymentStage.BAKING
    assert step(machine, make_replicas(NEW, OLD, OLD), 14.9) == []
    assert step(machine, make_replicas(NEW, OLD, OLD), 15) == [ReplaceReplica("s2", NEW)]
    assert stage(machine) is DeploymentStage.REPLACING
    drains = [
        *make_replicas(NEW, NEW, OLD)[:1],
        ObservedReplica("s2", NEW, is_draining=True),
        ObservedReplica("s3", OLD),
    ]
    assert step(machine, drains, 16) == [], "the old instance still runs"
    assert step(machine, make_replicas(NEW, NEW, OLD), 17) == [ReplaceReplica("s3", NEW)]
    assert step(machine, make_replicas(NEW, NEW, NEW), 18) == []
    assert machine.stage is DeploymentStage.DONE
    assert machine.is_new_version_trusted


@pytest.mark.parametrize(
    ("replicas", "percent", "canaries"), [(3, 10, 1), (10, 10, 1), (11, 10, 2), (4, 100, 4)]
)
def test_canary_count_rounds_up(replicas: int, percent: int, canaries: int) -> None:
    assert make_deployment(OLD, NEW, canary=percent).count_canaries(replicas) == canaries


def test_replaces_batch_concurrently() -> None:
    machine = start_rollout(batch=2, bake=0)
    assert step(machine, make_replicas(OLD, OLD, OLD, OLD)) == [ReplaceReplica("s1", NEW)], (
        "the canary is one"
    )
    assert step(machine, make_replicas(NEW, OLD, OLD, OLD)) == [
        ReplaceReplica("s2", NEW),
        ReplaceReplica("s3", NEW),
    ]


def test_down_replica_is_replaced_last_and_rolled_back_first() -> None:
    machine = start_rollout(bake=0)
    loops = ObservedReplica("s1", OLD, is_up=False, down_count=2)
    assert step(machine, [loops, ObservedReplica("s2", OLD)]) == [ReplaceReplica("s2", NEW)]
    assert step(machine, [replace(loops, down_count=1), ObservedReplica("s2", NEW)]) == [], (
        "it comes back as what it was"
    )
    assert step(machine, [loops, ObservedReplica("s2", NEW)]) == [ReplaceReplica("s1", NEW)]
    machine = roll_back_manually(machine)
    starts = ObservedReplica("s3", NEW, is_up=False)
    assert step(
        machine, [ObservedReplica("s1", NEW), ObservedReplica("s2", NEW, is_up=False, down_count=1), starts]
    ) == [ReplaceReplica("s2", OLD)]
    assert step(machine, [starts]) == [], "it may be about to serve, and is replaced then"


def test_new_version_crash_rolls_back() -> None:
    machine = start_rollout()
    machine.record_exit("s3", OLD, "killed")
    assert stage(machine) is DeploymentStage.REPLACING, (
        "what dies in the old version says nothing about the new one"
    )
    machine.record_exit("s1", NEW, "exited with code 1")
    assert step(
        machine,
        [
            ObservedReplica("s1", NEW, is_up=False, down_count=1),
            ObservedReplica("s2", OLD, successor_version=NEW),
        ],
    ) == [
        CancelReplacement("s2"),
        ReplaceReplica("s1", OLD),
    ]
    assert step(machine, make_replicas(OLD, OLD)) == []
    assert machine.stage is DeploymentStage.ROLLED_BACK
    assert machine.cause is RollbackCause.REPLICA_DOWN
    assert_mentions(machine.reason, "s1", "exited with code 1")
    assert not machine.is_new_version_trusted
    machine.update_exit_reason("s1", "exited with code 1; last output: no licence")
    assert "no licence" in str(machine.reason)


def test_start_failure_rolls_back() -> None:
    machine = start_rollout()
    machine.record_start_failure("s1", NEW, "no good heartbeat within 30 s", 1.0)
    step(machine, make_replicas(OLD, OLD), 1.0)
    assert machine.stage is DeploymentStage.ROLLED_BACK


def test_engine_outage_only_delays() -> None:
    machine = start_rollout()
    machine.postpone_replacement("s1", 0.0)
    assert step(machine, make_replicas(OLD), 0.1) == []
    assert step(machine, make_replicas(OLD), 1.0) == [ReplaceReplica("s1", NEW)]


@pytest.mark.parametrize(
    "last", [ObservedReplica("s1", OLD, successor_version=NEW), ObservedReplica("s1", NEW)]
)
def test_rolls_back_when_last_replica_is_removed_before_bake_ends(
    last: ObservedReplica,
) -> None:
    machine = start_rollout(bake=10)
    step(machine, make_replicas(OLD))
    step(machine, [last], 1)
    assert step(machine, [], 2) == []
    step(machine, [], 3)
    assert stage(machine) is DeploymentStage.ROLLED_BACK
    assert machine.cause is RollbackCause.NO_REPLICAS
    assert not machine.is_new_version_trusted


def test_completes_when_baked_or_empty() -> None:
    machine = start_rollout(bake=0)
    step(machine, make_replicas(OLD, OLD))
    step(machine, make_replicas(NEW, OLD), 1)
    step(machine, [], 2)
    assert stage(machine) is DeploymentStage.DONE, "the canary was baked"
    machine = start_rollout(bake=0)
    step(machine, [])
    assert stage(machine) is DeploymentStage.DONE, "the user deployed with no replicas"


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (RequestOutcomes(100, 0), RequestOutcomes(12, 2), DeploymentStage.BAKING),  # too few failures
        (RequestOutcomes(100, 0), RequestOutcomes(13, 7), DeploymentStage.ROLLING_BACK),
        (
            RequestOutcomes(100, 0),
            RequestOutcomes(95, 5),
            DeploymentStage.BAKING,
        ),  # not significant
        (RequestOutcomes(100, 0), RequestOutcomes(93, 7), DeploymentStage.ROLLING_BACK),
        (
            RequestOutcomes(50, 50),
            RequestOutcomes(50, 50),
            DeploymentStage.BAKING,
        ),  # the old version fails as often
        (
            RequestOutcomes(90, 10),
            RequestOutcomes(16, 4),
            DeploymentStage.BAKING,
        ),  # 10 points more, by chance in one of ten cases
        (RequestOutcomes(900, 100), RequestOutcomes(160, 40), DeploymentStage.ROLLING_BACK),
        (RequestOutcomes(0, 0), RequestOutcomes(14, 6), DeploymentStage.ROLLING_BACK),
    ],
)
def test_rolls_back_on_significantly_higher_error_rate(
    old: RequestOutcomes, new: RequestOutcomes, expected: DeploymentStage
) -> None:
    machine = start_rollout()
    machine.step(make_replicas(NEW, OLD), old, new, 0.0, fail_repeatedly(old, new))
    assert machine.stage is expected
    if expected is DeploymentStage.ROLLING_BACK:
        assert str(new) in str(machine.reason)


def test_keeps_new_version_when_old_cannot_start() -> None:
    machine = start_rollout()
    repeated = fail_repeatedly(NO_REQUESTS, RequestOutcomes(14, 6))
    dead = [ObservedReplica(name, OLD, is_up=False, down_count=7) for name in ("s2", "s3")]
    machine.step([ObservedReplica("s1", NEW), *dead], NO_REQUESTS, RequestOutcomes(14, 6), 0.0, repeated)
    machine.record_ejection("s1", NEW, NO_REQUESTS, RequestOutcomes(14, 11), "ejected for 5 s")
    assert stage(machine) is DeploymentStage.BAKING
    machine.step(
        [ObservedReplica("s1", NEW), dead[0], ObservedReplica("s3", OLD)],
        NO_REQUESTS,
        RequestOutcomes(14, 6),
        1.0,
        repeated,
    )
    assert machine.stage is DeploymentStage.ROLLING_BACK, "the old one serves again"


def test_ejection_rolls_back_unless_old_version_fails_equally() -> None:
    machine = start_rollout()
    machine.record_ejection("s1", NEW, RequestOutcomes(2, 10), RequestOutcomes(1, 5), "ejected for 5 s")
    assert stage(machine) is DeploymentStage.REPLACING
    machine.record_ejection("s1", NEW, RequestOutcomes(100, 0), RequestOutcomes(1, 5), "ejected for 5 s")
    assert machine.stage is DeploymentStage.ROLLING_BACK


def test_rollback_fails_after_max_attempts() -> None:
    machine = start_rollout()
    machine = roll_back_manually(machine)
    now = 0.0
    for _ in range(MAX_ROLLBACK_ATTEMPTS):
        assert step(machine, make_replicas(NEW), now) == [ReplaceReplica("s1", OLD)]
        machine.record_start_failure("s1", OLD, "no such image", now)
        assert step(machine, make_replicas(NEW), now) == []
        now += MAX_BACKOFF_SECONDS
    assert machine.stage is DeploymentStage.FAILED
    assert_mentions(machine.reason, "asked", "s1", "no such image")
    machine = roll_back_manually(machine, "asked again")
    assert step(machine, make_replicas(NEW), now) == [ReplaceReplica("s1", OLD)], "a person may try again"


def test_new_version_is_trusted_after_bake() -> None:
    machine = start_rollout(bake=1)
    assert not machine.is_new_version_trusted
    step(machine, make_replicas(NEW, OLD), 0.0)
    assert not machine.is_new_version_trusted
    step(machine, make_replicas(NEW, OLD), 1.0)
    assert machine.is_new_version_trusted


def test_waits_for_joining_old_replicas() -> None:
    machine = start_rollout(bake=0)
    newcomer = ObservedReplica("s3", OLD, is_up=False, is_member=False)
    assert step(machine, [*make_replicas(NEW, NEW), newcomer]) == []
    assert machine.is_rolling_forward
    assert step(machine, [*make_replicas(NEW, NEW), replace(newcomer, is_up=True, is_member=True)]) == [
        ReplaceReplica("s3", NEW)
    ]


def test_bake_restarts_when_canary_is_removed() -> None:
    machine = start_rollout(bake=10)
    step(machine, make_replicas(NEW, OLD, OLD), 0.0)
    assert step(machine, make_replicas(OLD, OLD), 9.0) == [ReplaceReplica("s1", NEW)]
    step(machine, make_replicas(NEW, OLD), 10.0)
    assert step(machine, make_replicas(NEW, OLD), 19.0) == []
    assert step(machine, make_replicas(NEW, OLD), 20.0) == [ReplaceReplica("s2", NEW)]


@pytest.mark.parametrize("ending", [DeploymentStage.DONE, DeploymentStage.ROLLED_BACK])
def test_exit_does_not_reopen_a_finished_deployment(ending: DeploymentStage) -> None:
    machine = RolloutStateMachine(make_deployment(OLD, NEW, ending))
    machine.record_exit("s1", NEW, "killed")
    assert (machine.stage, step(machine, make_replicas(NEW))) == (ending, [])


@given(st.integers(20, 2000), st.integers(0, 100), st.integers(20, 2000))
def test_equal_error_rate_never_rolls_back(old: int, percent: int, new: int) -> None:
    machine = start_rollout()
    failed_old, failed_new = old * percent // 100, new * percent // 100
    machine.step(
        make_replicas(NEW, OLD),
        RequestOutcomes(old - failed_old, failed_old),
        RequestOutcomes(new - failed_new, failed_new),
        0,
    )
    assert machine.stage is not DeploymentStage.ROLLING_BACK


def test_bake_waits_for_unresponsive_canary() -> None:
    machine = start_rollout(bake=10)
    silent = [ObservedReplica("s1", NEW, is_silent=True), ObservedReplica("s2", OLD)]
    assert [step(machine, silent, now) for now in (0, 9, 40)] == [[], [], []]
    assert step(machine, make_replicas(NEW, OLD), 41) == [ReplaceReplica("s2", NEW)]
