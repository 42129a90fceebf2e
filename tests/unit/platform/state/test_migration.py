"""The saved state of a fleet, exchanged with the releases that stored it as one document."""

import json
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from pydantic import ValidationError

from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.platform.state.deployment import DeploymentStage
from loadbalancer.platform.state.desired import DesiredFleet
from loadbalancer.platform.state.rollback import RollbackRequest, begin_rollback
from loadbalancer.platform.state.upgrade import SavedFleet
from tests.support.releases import WITH_MIDDLEWARE, extract_release

NOW = datetime(2026, 1, 1, tzinfo=UTC)
MANUAL = "a user asked for it"

REWRITE_PROGRAM = """
import sys
from loadbalancer.fleet.plan import FleetPlan
for line in sys.stdin:
    plan = FleetPlan.model_validate_json(line)
    assert {plan.deployment.old, plan.deployment.new} <= {version.number for version in plan.versions}
    print(plan.model_dump_json(exclude_defaults=True))
"""


def read_earlier(stage: str, old: int, new: int, reason: str | None = None) -> DesiredFleet:
    deployment = {"id": 7, "stage": stage, "since": "2026-01-01T00:00:00Z", "reason": reason}
    stored = {
        "members": [{"hostname": "a", "number": 1, "version": old}],
        "versions": [{"number": n, "spec": {"files": f"f{n}", "env": [["K", str(n)]]}} for n in (1, 2, 3, 4)],
        "good": [1, 2, 3],
        "since": {"2": "2026-01-01T00:00:00Z"},
        "told": {"command": "told"},
        "bringing": {"command": "bringing"},
        "asked": 5,
        "maintenance": True,
        "deployment": {**deployment, "old": old, "new": new, "batch": 2, "canary": 50, "bake": 3.0},
    }
    return SavedFleet.model_validate_json(json.dumps(stored))


@pytest.mark.parametrize(
    ("deployment", "expected"),
    [
        (("done", 2, 3), (3, 2, ())),
        (("done", 1, 3), (3, 1, (2,))),
        (("replacing", 3, 4), (3, 2, ())),
        (("rolled-back", 3, 4, "it crashed"), (3, 2, ())),
        (("rolled-back", 2, 3, MANUAL), (2, None, (3,))),
        (("done", 3, 1, MANUAL), (1, None, (2, 3))),
        (("done", 3, 4), (4, 3, ())),
    ],
)
def test_earlier_state_opens_whole(deployment: tuple[Any, ...], expected: tuple[Any, ...]) -> None:
    desired = read_earlier(*deployment)
    assert (desired.current, desired.rollback_target, desired.rejected) == expected
    assert desired.served == {1: None, 2: NOW, 3: None}
    assert (desired.applied, desired.applied_replicas) == (ServiceSpec(command="told"), 5)
    assert desired.get_version(2).spec == ServiceSpec(files="f2", env=(("K", "2"),))
    (record,) = desired.deployments
    assert (record.id, record.batch, desired.last_version, desired.maintenance) == (7, 2, 4, True)
    assert record.options == (ServiceSpec(command="bringing") if record.is_running else None)
    assert SavedFleet.model_validate_json(desired.serialize()) == desired


@pytest.mark.parametrize("text", ['{"deployment": {"id": 1}}', '{"versions": [3]}', '{"good": 3}'])
def test_malformed_earlier_state_is_rejected(text: str) -> None:
    with pytest.raises(ValidationError):
        SavedFleet.model_validate_json(text)


@pytest.mark.slow
def test_history_survives_standby_of_previous_release(tmp_path: Path) -> None:
    done = read_earlier("done", 2, 3)
    preparing = done.begin(ServiceVersion(number=5), DeploymentStage.PREPARING, NOW)
    rolling_back = begin_rollback(done, RollbackRequest(key="key"), NOW, "")
    record = rolling_back.deployments[-1].update(NOW, stage=DeploymentStage.DONE)
    states = [done, preparing, rolling_back.record(record).mark_served(2, NOW)]
    rewritten = subprocess.run(
        [sys.executable, "-c", REWRITE_PROGRAM],
        input="\n".join(state.model_dump_json(exclude_defaults=True) for state in states),
        cwd=extract_release(WITH_MIDDLEWARE, tmp_path, ("loadbalancer",)),
        capture_output=True,
        text=True,
        check=True,
    ).stdout.splitlines()
    for state, text in zip(states, rewritten, strict=True):
        read = SavedFleet.model_validate_json(text)
        for field in ("current", "served", "rejected", "rollback_target", "applied", "versions", "members"):
            assert getattr(read, field) == getattr(state, field), field
