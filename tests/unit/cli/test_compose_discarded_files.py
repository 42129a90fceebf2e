"""When `deploy` and `rollback` ask before they discard the files of a Compose project's containers."""

from datetime import UTC, datetime
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from loadbalancer.backends.docker.containers.config import LABEL_VERSION
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.commands.deploy import deploy
from loadbalancer.cli.commands.rollback import rollback
from loadbalancer.cli.compose.checks import discarded_files
from loadbalancer.cli.errors import CommandError
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.platform.state.deployment import Deployment, DeploymentStage
from loadbalancer.platform.state.desired import DesiredFleet
from tests.support.cli.responses import make_rollback

SINCE = datetime(2020, 1, 1, tzinfo=UTC)
REPLICA = {"Id": "1", "Name": "/notes-1", "Mounts": [], "Config": {"Labels": {LABEL_VERSION: "2"}}}


def make_state(stage: DeploymentStage = DeploymentStage.DONE, replicas_of: int | None = None) -> DesiredFleet:
    spec = ServiceSpec(image="notes")
    served = (1, 2) if stage is DeploymentStage.DONE else (1,)
    return DesiredFleet(
        versions=(
            ServiceVersion(number=1, spec=spec),
            ServiceVersion(number=2, spec=spec, replicas_of=replicas_of),
        ),
        last_version=2,
        current=served[-1],
        served=dict.fromkeys(served, SINCE),
        deployments=(Deployment(id=1, stage=stage, since=SINCE, old=1, new=2),),
    )


@pytest.fixture
def engine(monkeypatch: pytest.MonkeyPatch) -> Mock:
    engine = Mock()
    engine.observe_fleet.return_value = ([REPLICA], make_state())
    engine.run_docker.return_value = "A /rows.db"
    monkeypatch.setattr(discarded_files, "observe_fleet", engine.observe_fleet)
    monkeypatch.setattr(discarded_files, "run_docker", engine.run_docker)
    return engine


def run(name: str, *arguments: str) -> tuple[bool, str]:
    """Return whether a command has sent its request, and its warnings up to that point."""
    send = Mock(side_effect=SystemExit)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AdminClient, "deploy", send)
        patch.setattr(
            AdminClient, "undo_change", lambda _, request: make_rollback() if request.get("check") else send()
        )
        command = {"deploy": deploy, "rollback": rollback}[name]
        result = CliRunner().invoke(
            command, ["--url=docker://shop-notes-1", *arguments], catch_exceptions=False
        )
    return send.called, result.stderr


@pytest.mark.parametrize("command", ["deploy", "rollback"])
@pytest.mark.parametrize(
    ("path", "arguments", "continues"),
    [("/rows.db", [], False), ("/rows.db", ["--yes"], True), ("/app.log", [], True)],
)
def test_only_a_database_needs_confirmation(
    engine: Mock, command: str, path: str, arguments: list[str], continues: bool
) -> None:
    engine.run_docker.return_value = f"A {path}"
    is_sent, output = run(command, *arguments)
    assert is_sent == continues
    assert path in output


@pytest.mark.parametrize("step", ["observe_fleet", "run_docker"])
def test_a_failed_check_does_not_stop_a_rollback(engine: Mock, step: str) -> None:
    getattr(engine, step).side_effect = CommandError("the disk is full")
    is_sent, output = run("rollback")
    assert is_sent
    assert "the disk is full" in output


def test_a_rollback_during_a_rollout_only_warns(engine: Mock) -> None:
    engine.observe_fleet.return_value = ([REPLICA], make_state(DeploymentStage.BAKING))
    is_sent, output = run("rollback")
    assert is_sent
    assert "/rows.db" in output


def test_a_rollback_that_replaces_no_container_reports_nothing(engine: Mock) -> None:
    assert run("rollback", "9") == (True, "returning to version 1\n")
    engine.observe_fleet.return_value = ([REPLICA], make_state(replicas_of=1))
    assert run("rollback") == (True, "returning to version 1\n")
