"""`COMMAND || rollback` undoes no change that came from another command."""

import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from loadbalancer.cli.client import server_clock
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.commands import rollback
from loadbalancer.cli.commands.compose_changes import list_compose_changes_since, remember_compose_change
from loadbalancer.cli.commands.failed_commands import get_record_folder, locate_record
from loadbalancer.cli.commands.root import commands
from loadbalancer.cli.errors import (
    CommandError,
    ConnectionLostError,
    NotRunningError,
    OutageError,
    PreexistingOutageError,
)
from loadbalancer.util import clock_and_random
from tests.support.cli.responses import (
    make_rollback,
    make_services,
    make_status,
)

URL = ("--url", "http://127.0.0.1:1")


class Server:
    """A server with a clock of its own. Its last change concerns only the default service."""

    def __init__(self) -> None:
        self.skew = 0.0
        self.client_time = time.time()
        self.changed_at = self.client_time - 0.3
        self.is_deploying = False
        self.rollbacks: list[Any] = []

    def wait(self, seconds: float) -> None:
        self.client_time += seconds

    def change(self) -> None:
        """Begin a change, at less than the resolution of `Date` from the events around it."""
        self.wait(0.2)
        self.changed_at = self.client_time + self.skew
        self.wait(0.2)

    def fetch_date(self, client: AdminClient) -> float:
        self.wait(0.01)
        return (self.client_time + self.skew) // 1

    def undo_change(self, request: Any, consent: str = "") -> Any:
        if not request.get("check"):
            self.rollbacks.append(request)
        return make_rollback() | {"changed_at": self.changed_at, "is_deploying": self.is_deploying}


@pytest.fixture(autouse=True)
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Server:
    server = Server()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(clock_and_random, "wall_time", lambda: server.client_time)
    monkeypatch.setattr("time.sleep", server.wait)
    monkeypatch.setattr(server_clock, "fetch_date", server.fetch_date)
    monkeypatch.setattr(AdminClient, "undo_change", server.undo_change)
    monkeypatch.setattr(AdminClient, "list_services", lambda client: make_services("default"))
    monkeypatch.setattr(
        AdminClient,
        "get_status",
        lambda client, **options: make_status(client.service or "default", up=0, N=0),
    )
    Path("server.toml").write_text("replicas = 1")
    return server


@pytest.fixture
def rollbacks(server: Server) -> list[Any]:
    return server.rollbacks


def run(command: str) -> int:
    return CliRunner().invoke(commands, [*command.split(), *URL]).exit_code


def fail_apply(monkeypatch: pytest.MonkeyPatch, error: BaseException, server: Server | None = None) -> None:
    """Run an `apply` that fails after it has sent its file. `server` begins a change meanwhile."""

    def apply(*arguments: object) -> None:
        if server is not None:
            server.change()
        raise error

    monkeypatch.setattr(AdminClient, "apply", apply)
    assert run("apply server.toml") == 1


@pytest.mark.parametrize("skew", [-3600.4, 0, 3600.7])
@pytest.mark.parametrize(
    ("begins", "is_deploying", "error", "is_undone"),
    [
        pytest.param("before", False, CommandError("no"), False, id="the last good change"),
        pytest.param("before", True, CommandError("no"), False, id="a teammate's change"),
        pytest.param("meanwhile", True, CommandError("no"), False, id="a change that has superseded ours"),
        pytest.param("meanwhile", False, OutageError("no", ["default"]), True, id="ours does not serve"),
        pytest.param("meanwhile", True, ConnectionLostError("no"), True, id="our change, which continues"),
        pytest.param("meanwhile", True, KeyboardInterrupt(), True, id="our change, after Ctrl-C"),
        pytest.param("before", False, KeyboardInterrupt(), False, id="Ctrl-C before our change"),
        pytest.param("afterwards", True, CommandError("no"), True, id="a later change"),
    ],
)
def test_rollback_after_a_failed_apply(
    server: Server,
    monkeypatch: pytest.MonkeyPatch,
    skew: float,
    begins: str,
    is_deploying: bool,
    error: BaseException,
    is_undone: bool,
) -> None:
    server.skew, server.is_deploying = skew, is_deploying

    server.change()
    fail_apply(monkeypatch, error, server if begins == "meanwhile" else None)
    if begins == "afterwards":
        server.change()

    assert run("rollback") == 0
    assert bool(server.rollbacks) is is_undone


@pytest.mark.parametrize(
    ("command", "is_undone"),
    [
        ("up", False),
        ("up --yse", False),
        ("deploy --image a --image b", False),
        ("apply missing.toml", False),
        ("up --dry-run", True),
        ("up --help", True),
        ("up --destination staging", True),
    ],
)
def test_rollback_after_a_typo(rollbacks: list[Any], command: str, is_undone: bool) -> None:
    Path("lb.toml").write_text("x = =")

    run(command)
    assert run("rollback") == 0
    assert bool(rollbacks) is is_undone


def test_typo_that_hides_the_project_names_the_way_past_it(rollbacks: list[Any]) -> None:
    Path("lb.toml").write_text('[project]\nname = "shop"\nx = =')

    refused = CliRunner().invoke(commands, ["rollback", *URL])
    assert (refused.exit_code, rollbacks) == (1, [])
    assert "--url" in refused.output
    assert "--service" in refused.output

    assert run("rollback --service default") == 0
    assert rollbacks


@pytest.mark.parametrize(("answer", "is_undone"), [("y", True), ("", False)])
def test_a_person_is_only_asked(
    rollbacks: list[Any], monkeypatch: pytest.MonkeyPatch, answer: str, is_undone: bool
) -> None:
    monkeypatch.setattr(rollback._Choices, "can_ask", True)
    assert run("up --dryrun") == 2

    result = CliRunner().invoke(commands, ["rollback", *URL], input=f"{answer}\n")
    assert (result.exit_code, bool(rollbacks)) == (int(not is_undone), is_undone)


def test_misspelled_destination_concerns_every_destination(rollbacks: list[Any]) -> None:
    Path("lb.toml").write_text('[project]\nname = "shop"\n[service.default]\ncommand = "serve"')
    Path("lb.staging.toml").write_text("")

    assert run("up --destinaton staging") == 2
    assert (run("rollback --destination staging --service default"), rollbacks) == (1, [])


def test_damaged_records_and_those_of_earlier_releases_are_ignored(rollbacks: list[Any]) -> None:
    file, _ = locate_record(URL[1], "")
    get_record_folder().mkdir(parents=True)
    for name in (file.stem, f"{file.stem}-0", f"{file.stem}.0.early"):
        file.with_name(name).write_text('{"started_at": 1e12, "ended_at": null}')
    file.write_text('{"started_at": null}')

    assert (run("rollback"), len(rollbacks)) == (0, 1)
    assert run("up --yse") == 2


def test_rollback_after_a_killed_command(rollbacks: list[Any]) -> None:
    # The command blocks when it reads its file, as it would in a build.
    os.mkfifo("pipe.toml")
    argv = [sys.executable, "-m", "loadbalancer", "apply", "pipe.toml", *URL]
    with subprocess.Popen(argv) as command, open("pipe.toml", "w"):
        # A command that is still running has not failed.
        CliRunner().invoke(commands, ["rollback", *URL])
        command.kill()
    assert len(rollbacks) == 1

    assert CliRunner().invoke(commands, ["rollback", *URL]).exit_code == 0
    assert len(rollbacks) == 1


@pytest.mark.parametrize("option", ["--url", "--ulr"])
@pytest.mark.parametrize("is_project", [True, False])
def test_rollback_in_a_project_refuses_after_a_misspelled_address(
    rollbacks: list[Any], monkeypatch: pytest.MonkeyPatch, option: str, is_project: bool
) -> None:
    def apply(*arguments: object) -> None:
        raise NotRunningError("nothing listens there")

    monkeypatch.setattr(AdminClient, "apply", apply)
    if is_project:
        Path("lb.toml").write_text('[project]\nname = "shop"\n[service.default]\ncommand = "serve"')

    assert CliRunner().invoke(commands, ["apply", "server.toml", option, "unix:misspelled"]).exit_code

    assert run("rollback --service default") == is_project
    assert bool(rollbacks) is not is_project

    assert run("rollback --service default --last-successful") == 0
    assert rollbacks


@pytest.mark.parametrize(("not_serving", "is_undone"), [("default", True), ("api", False)])
def test_rollback_after_an_outage_undoes_only_a_change_of_that_service(
    rollbacks: list[Any], monkeypatch: pytest.MonkeyPatch, not_serving: str, is_undone: bool
) -> None:
    fail_apply(monkeypatch, PreexistingOutageError("it does not serve", [not_serving]))

    assert CliRunner().invoke(commands, ["rollback", *URL]).exit_code == (0 if is_undone else 1)
    assert bool(rollbacks) is is_undone
    assert CliRunner().invoke(commands, ["rollback", "--last-successful", *URL]).exit_code == 0


def test_change_that_began_during_a_failed_build_is_a_teammates(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    def build(*arguments: object, **options: object) -> None:
        server.change()
        raise CommandError("the image does not build")

    monkeypatch.setattr(AdminClient, "plan_deploy", build)
    assert run("deploy") == 1
    assert (run("rollback"), server.rollbacks) == (0, [])


@pytest.mark.parametrize(
    ("history", "status", "is_undone"),
    [
        ("api fails", 0, False),
        ("web fails", 0, True),
        ("api fails, api succeeds", 0, True),
        ("api fails, web succeeds", 1, False),
        ("api fails, web fails", 1, False),
        ("api fails, web fails, web succeeds", 1, False),
        ("api fails, web succeeds, all succeed", 0, True),
    ],
)
def test_command_for_one_service_hides_no_failure_of_another(
    rollbacks: list[Any], monkeypatch: pytest.MonkeyPatch, history: str, status: int, is_undone: bool
) -> None:
    monkeypatch.setattr(AdminClient, "plan_deploy", lambda *arguments: [])
    monkeypatch.setattr(
        "loadbalancer.cli.follow.deploy_progress.wait_for_deployment", lambda *arguments: None
    )
    monkeypatch.setattr("loadbalancer.cli.commands.config._apply", lambda *arguments, **options: None)

    for service, result in map(str.split, history.split(", ")):
        error = CommandError("no") if result == "fails" else None
        monkeypatch.setattr(AdminClient, "deploy", Mock(side_effect=error))
        assert run("apply server.toml" if service == "all" else f"deploy --service {service}") == bool(error)

    assert (run("rollback --service api"), bool(rollbacks)) == (status, is_undone)


@pytest.mark.parametrize(("state", "exit_code"), [("serving", 0), ("down", 1)])
def test_nothing_to_undo_is_a_success_only_while_the_service_serves(
    monkeypatch: pytest.MonkeyPatch, state: str, exit_code: int
) -> None:
    def undo_change(client: AdminClient, request: Any, consent: str = "") -> Any:
        assert request["check"]
        return make_rollback() | {"has_failed": not request.get("last_successful")}

    monkeypatch.setattr(AdminClient, "undo_change", undo_change)
    monkeypatch.setattr(
        AdminClient, "get_status", lambda client, **options: make_status("default", state=state, up=0, N=0)
    )

    result = CliRunner().invoke(commands, ["rollback", *URL])
    assert result.exit_code == exit_code
    assert "rollback --last-successful" in result.stdout

    assert CliRunner().invoke(commands, ["rollback", "--last-successful", "--dry-run", *URL]).exit_code == 0


def test_change_of_compose_counts_until_the_next_deployment(server: Server) -> None:
    client = AdminClient("docker://shop-web")
    server.skew = 3600

    server.change()
    remember_compose_change(server.client_time, ["cache"])
    assert list_compose_changes_since(client, server.changed_at) == ["cache"]

    server.change()
    assert list_compose_changes_since(client, server.changed_at) == []
