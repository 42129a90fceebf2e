"""Which deployment reports the copy of an old replica's files."""

from datetime import UTC, datetime

import pytest

from loadbalancer.platform.state.deployment import Deployment, DeploymentStage, RollbackCause
from loadbalancer.platform.state.desired import DesiredService

NOW = datetime(2026, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize(
    ("cause", "notes"),
    [
        (RollbackCause.SHUTDOWN, ["first", "second"]),
        (RollbackCause.SUPERSEDED, ["first", "second"]),
        (RollbackCause.CHECK_FAILED, ["second"]),
    ],
)
def test_deployment_reports_the_copies_of_the_one_whose_place_it_has_taken(
    cause: RollbackCause, notes: list[str]
) -> None:
    first = Deployment(
        id=1, stage=DeploymentStage.ROLLED_BACK, since=NOW, old=1, new=2, cause=cause, late_copies=("first",)
    )
    second = Deployment(id=2, stage=DeploymentStage.DONE, since=NOW, old=1, new=3, late_copies=("second",))
    desired = DesiredService().model_copy(update={"deployments": (first, second)})

    assert desired.list_late_copies(second) == notes
    assert desired.list_late_copies(first) == ["first"]
