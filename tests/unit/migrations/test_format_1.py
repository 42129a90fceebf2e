"""The state of a service as releases up to 1.0.1 stored it."""

import json
from datetime import UTC, datetime
from typing import Any

import pytest

from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.model.storage import StateCorruptedError
from loadbalancer.platform.state.desired import DesiredService

NOW = datetime(2026, 1, 1, tzinfo=UTC)
MANUAL = "a user asked for it"


def read_earlier(stage: str, old: int, new: int, reason: str | None = None) -> DesiredService:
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
    return DesiredService.parse(json.dumps(stored))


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
    assert (record.config and record.config.spec) == (
        ServiceSpec(command="bringing") if record.is_running else None
    )
    assert DesiredService.parse(desired.serialize()) == desired


@pytest.mark.parametrize("text", ['{"deployment": {"id": 1}}', '{"versions": [3]}', '{"good": 3}'])
def test_malformed_earlier_state_is_rejected(text: str) -> None:
    with pytest.raises(StateCorruptedError):
        DesiredService.parse(text)
