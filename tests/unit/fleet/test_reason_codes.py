"""Exit reasons and rollback causes are decided by their codes, whatever their messages say."""

import copy
import json
from typing import Any

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.services import ServiceSettings
from loadbalancer.config.settings import Settings
from loadbalancer.errors import BackendError
from loadbalancer.fleet.rules import exit_reasons
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.platform.deploy.rollout import RolloutStateMachine
from loadbalancer.platform.state.deployment import Deployment, RollbackCause
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.status.diagnosis import Diagnosis, ServiceStatus
from loadbalancer.platform.status.problems import ServiceConfigProblem, list_problems
from tests.support.fleet.deployment_records import make_deployment

STORED_BY_DEA37D5 = {
    "id": 1,
    "stage": "rolled-back",
    "since": "2026-01-01T00:00:00Z",
    "reason": "a user asked for it",
    "old": 1,
    "new": 2,
    "batch": 1,
    "canary": 10,
    "bake": 5.0,
}


def read(**changes: Any) -> Deployment:
    stored = DesiredService.parse(json.dumps({"deployment": {**STORED_BY_DEA37D5, **changes}}))
    return stored.deployments[-1]


def test_legacy_manual_rollback_gets_its_cause() -> None:
    progress = read()
    assert (progress.cause, progress.has_failed) == (RollbackCause.MANUAL, False)


@pytest.mark.parametrize(
    "changes",
    [
        {"reason": "the new version was not ready"},
        {"reason": "a user asked for it; and a could not go back", "stage": "failed"},
        {"reason": "any wording", "stage": "failed", "cause": "manual"},
        {"reason": "any wording", "cause": "added_in_a_later_release"},
    ],
)
def test_other_stored_rollbacks_are_failures(changes: dict[str, str]) -> None:
    progress = read(**changes)
    assert progress.has_failed
    assert json.loads(progress.model_dump_json())["reason"] == changes["reason"]


def test_first_rollback_cause_is_kept() -> None:
    decider = RolloutStateMachine(make_deployment(1, 2))
    decider.record_exit("a", 2, "any wording")
    decider.record_start_failure("b", 2, "any wording", 0.0)
    assert decider.cause is RollbackCause.REPLICA_DOWN


@pytest.mark.parametrize(
    ("status", "out_of_memory", "code"),
    [
        (0, False, ReasonCode.COMPLETED),
        (1, False, ReasonCode.EXITED),
        (137, False, ReasonCode.KILLED),
        (137, True, ReasonCode.OUT_OF_MEMORY),
        (143, False, ReasonCode.SIGNALED),
    ],
)
def test_container_exit_has_code(status: int, out_of_memory: bool, code: ReasonCode) -> None:
    assert exit_reasons.describe_container_exit(status, out_of_memory, 0).code is code


def test_output_stays_separate_through_wrapping_and_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    reason = exit_reasons.append_log_tail(exit_reasons.describe_exit(1), "password=hunter2").wrap(
        "before ", " after"
    )
    monkeypatch.setattr(Reason, "OUTPUT_SEPARATOR", " reworded ")
    public = exit_reasons.strip_log_tail(BackendError(reason))
    assert "hunter2" in reason
    assert "hunter2" not in public
    assert public.code is ReasonCode.EXITED


def test_flattened_reason_still_hides_output() -> None:
    reason = exit_reasons.append_log_tail(exit_reasons.describe_exit(1), "password=hunter2")
    assert "hunter2" not in exit_reasons.strip_log_tail(f"a: {reason}")


def test_error_contributes_code_and_root_cause() -> None:
    error = BackendError("any wording", code=ErrorCode.STORAGE_ERROR)
    error.__cause__ = OSError("No space left on device")
    reason = copy.deepcopy(Reason.from_source(error))
    assert (reason.code, reason.detail) == (ErrorCode.STORAGE_ERROR, "No space left on device")


def test_config_problem_is_not_reported_twice() -> None:
    services = [
        (ServiceSettings("shop", Settings.model_construct()), Diagnosis(ServiceStatus.DOWN, "x: one"))
    ]
    problem = ServiceConfigProblem.of("shop", "one")
    assert len(list_problems(services, [], [problem], [])) == 2

    problem.is_outage = True
    assert len(list_problems(services, [], [problem], [])) == 1
