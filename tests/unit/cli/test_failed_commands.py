"""`COMMAND || rollback` undoes no change that came from another command."""

import time
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.commands.failed_commands import list_compose_changes_since, remember_compose_change
from loadbalancer.cli.commands.root import commands
from loadbalancer.cli.errors import CommandError, ConnectionLostError, PreexistingOutageError
from tests.support.cli.responses import make_rollback, make_status

URL = ("--url", "http://127.0.0.1:1")


@pytest.mark.parametrize(
    ("begins", "is_deploying", "error", "is_undone"),
    [
        pytest.param("before", False, CommandError, False, id="the last good change"),
        pytest.param("before", True, CommandError, False, id="a teammate's change"),
        pytest.param("meanwhile", True, CommandError, False, id="a change that has superseded ours"),
        pytest.param("meanwhile", True, ConnectionLostError, True, id="our change, which continues"),
        pytest.param("before", False, PreexistingOutageError, True, id="the cause of an older outage"),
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
