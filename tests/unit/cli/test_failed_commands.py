"""`COMMAND || rollback` undoes no change that came from another command."""

import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.commands.failed_commands import (
    has_failed_since,
    list_compose_changes_since,
    remember_compose_change,
    remember_failure,
)
from loadbalancer.cli.commands.root import commands
from loadbalancer.cli.errors import (
    CommandError,
    ConnectionLostError,
    NotRunningError,
    OutageError,
    PreexistingOutageError,
)
from tests.support.cli.responses import make_rollback, make_status

URL = ("--url", "http://127.0.0.1:1")


@pytest.mark.parametrize(
    ("begins", "is_deploying", "error", "is_undone"),
    [
        pytest.param("before", False, CommandError, False, id="the last good change"),
        pytest.param("before", True, CommandError, False, id="a teammate's change"),
        pytest.param("meanwhile", True, CommandError, False, id="a change that has superseded ours"),
        pytest.param("meanwhile", False, CommandError, True, id="our change, which does not serve"),
        pytest.param("meanwhile", True, ConnectionLostError, True, id="our change, which continues"),
        pytest.param("afterwards", True, CommandError, True, id="a later change"),
    ],
)
def test_rollback_after_a_failed_apply(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    begins: str,
    is_deploying: bool,
    error: type[CommandError],
    is_undone: bool,
) -> None:
    moments = {"before": time.time() - 1, "afterwards": time.time() + 600}
    requests = []

    def apply(*arguments: object) -> None:
        moments["meanwhile"] = time.time()
        raise error("no")

    def undo_change(client: AdminClient, request: Any) -> Any:
        requests.append(request)
        return make_rollback() | {"changed_at": moments[begins], "is_deploying": is_deploying}

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(AdminClient, "apply", apply)
    monkeypatch.setattr(AdminClient, "undo_change", undo_change)
    monkeypatch.setattr(
        AdminClient, "get_status", lambda client, **options: make_status("default", up=0, N=0)
    )
    Path("server.toml").write_text("replicas = 1")

    assert CliRunner().invoke(commands, ["apply", "server.toml", *URL]).exit_code == 1
    assert CliRunner().invoke(commands, ["rollback", *URL]).exit_code == 0
    assert any(not request.get("check") for request in requests) is is_undone


@pytest.fixture
def rollbacks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The rollbacks that a server has started. Its last change concerns only the default service."""
    started = []
    changed_at = time.time() - 1

    def undo_change(client: AdminClient, request: Any) -> Any:
        if not request.get("check"):
            started.append(request)
        return make_rollback() | {"changed_at": changed_at}

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(AdminClient, "undo_change", undo_change)
    monkeypatch.setattr(AdminClient, "list_services", lambda client: {"services": [{"service": "default"}]})
    monkeypatch.setattr(
        AdminClient, "get_status", lambda client, **options: make_status("default", up=0, N=0)
    )
    return started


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

    CliRunner().invoke(commands, [*command.split(), *URL])
    assert CliRunner().invoke(commands, ["rollback", *URL]).exit_code == 0
    assert bool(rollbacks) is is_undone


def test_rollback_after_a_killed_command(rollbacks: list[Any]) -> None:
    # The command blocks when it reads its file, as it would in a build.
    os.mkfifo("server.toml")
    argv = [sys.executable, "-m", "loadbalancer", "apply", "server.toml", *URL]
    with subprocess.Popen(argv) as command, open("server.toml", "w"):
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
    Path("server.toml").write_text("replicas = 1")
    if is_project:
        Path("lb.toml").write_text('[project]\nname = "shop"\n[service.default]\ncommand = "serve"')

    assert CliRunner().invoke(commands, ["apply", "server.toml", option, "unix:misspelled"]).exit_code

    rollback = ["rollback", "--service", "default", *URL]
    assert CliRunner().invoke(commands, rollback).exit_code == is_project
    assert bool(rollbacks) is not is_project

    assert CliRunner().invoke(commands, [*rollback, "--last-successful"]).exit_code == 0
    assert rollbacks


@pytest.mark.parametrize(("not_serving", "is_undone"), [("default", True), ("api", False)])
def test_rollback_after_an_outage_undoes_only_a_change_of_that_service(
    rollbacks: list[Any], not_serving: str, is_undone: bool
) -> None:
    with pytest.raises(OutageError), remember_failure(AdminClient(URL[1])):
        raise PreexistingOutageError("it does not serve", [not_serving])

    assert CliRunner().invoke(commands, ["rollback", *URL]).exit_code == (0 if is_undone else 1)
    assert bool(rollbacks) is is_undone
    assert CliRunner().invoke(commands, ["rollback", "--last-successful", *URL]).exit_code == 0


def test_change_that_began_during_a_failed_build_is_a_teammates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    client = AdminClient(URL[1])
    with suppress(CommandError), remember_failure(client):
        changed_at = time.time()
        raise CommandError("the image does not build")

    assert has_failed_since(client, changed_at)


def test_success_of_one_service_keeps_the_failure_of_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    client = AdminClient(URL[1])
    with pytest.raises(CommandError), remember_failure(client, ["api"]):
        raise CommandError("the image does not build")

    with remember_failure(client, ["web"]):
        pass
    assert has_failed_since(client, 0, "api")
    assert not has_failed_since(client, 0, "web")

    with remember_failure(client):
        pass
    assert not has_failed_since(client, 0, "api")


@pytest.mark.parametrize(("state", "exit_code"), [("serving", 0), ("down", 1)])
def test_nothing_to_undo_is_a_success_only_while_the_service_serves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, state: str, exit_code: int
) -> None:
    def undo_change(client: AdminClient, request: Any) -> Any:
        assert request["check"]
        return make_rollback() | {"has_failed": not request.get("last_successful")}

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(AdminClient, "undo_change", undo_change)
    monkeypatch.setattr(
        AdminClient, "get_status", lambda client, **options: make_status("default", state=state, up=0, N=0)
    )

    result = CliRunner().invoke(commands, ["rollback", *URL])
    assert result.exit_code == exit_code
    assert "rollback --last-successful" in result.stdout

    assert CliRunner().invoke(commands, ["rollback", "--last-successful", "--dry-run", *URL]).exit_code == 0


def test_change_of_compose_counts_until_the_next_deployment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    client = AdminClient("docker://shop-web")

    remember_compose_change(client, 20, ["cache"])
    assert list_compose_changes_since(client, 10) == ["cache"]
    assert list_compose_changes_since(client, 30) == []
