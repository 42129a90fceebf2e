"""`COMMAND || rollback` undoes no change that came from another command."""

import time
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.commands.root import commands
from loadbalancer.cli.errors import CommandError, ConnectionLostError
from tests.support.cli.responses import make_rollback, make_status

URL = ("--url", "http://127.0.0.1:1")


@pytest.mark.parametrize(
    ("begins", "is_deploying", "error", "is_undone"),
    [
        pytest.param("before", False, CommandError, False, id="the last good change"),
        pytest.param("before", True, CommandError, False, id="a teammate's change"),
        pytest.param("meanwhile", True, CommandError, False, id="a change that has superseded ours"),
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
