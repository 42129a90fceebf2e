"""When `deploy` and `rollback` ask before they discard the files of containers."""

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from loadbalancer.api.plan import make_data_note
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.commands.deploy import deploy
from loadbalancer.cli.commands.rollback import rollback
from loadbalancer.cli.compose.checks import discarded_files
from loadbalancer.cli.errors import CommandError
from tests.support.cli.responses import make_rollback

NOTE = make_data_note("notes", "leaves_files", "/rows.db would be left behind")


def run(name: str, *arguments: str, plan: dict[str, Any]) -> tuple[bool, str]:
    """Return whether a command has sent its request, and its warnings up to that point."""
    send = Mock(side_effect=SystemExit)
    listed = {"notes": plan["notes"]}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AdminClient, "deploy", send)
        patch.setattr(AdminClient, "list_discarded_files", Mock(side_effect=[listed]))
        patch.setattr(AdminClient, "undo_change", lambda _, request: plan if request.get("check") else send())
        command = {"deploy": deploy, "rollback": rollback}[name]
        result = CliRunner().invoke(
            command, ["--url=docker://shop-notes-1", *arguments], catch_exceptions=False
        )
    return send.called, result.stderr


@pytest.mark.parametrize("command", ["deploy", "rollback"])
@pytest.mark.parametrize("arguments", [[], ["--yes"]])
def test_data_needs_confirmation(command: str, arguments: list[str]) -> None:
    is_sent, output = run(command, *arguments, plan={**make_rollback(), "notes": [NOTE]})
    assert is_sent == bool(arguments)
    assert "/rows.db" in output


def test_a_rollback_during_a_rollout_only_warns() -> None:
    is_sent, output = run("rollback", plan={**make_rollback(), "notes": [NOTE], "is_deploying": True})
    assert is_sent
    assert "/rows.db" in output


@pytest.mark.parametrize("step", ["observe_replicas", "run_docker"])
def test_a_failed_check_is_only_a_warning(monkeypatch: pytest.MonkeyPatch, step: str) -> None:
    replica = {"Id": "1", "Name": "/notes-1", "Mounts": [], "Config": {}}
    monkeypatch.setattr(discarded_files, "observe_replicas", Mock(return_value=[replica]))
    monkeypatch.setattr(discarded_files, step, Mock(side_effect=CommandError("the disk is full")))

    (note,) = discarded_files.check_load_balancer("docker://shop-notes-1")
    assert "cost" not in note
    assert "the disk is full" in note["message"]


def test_a_database_that_cannot_be_read_still_needs_confirmation(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    docker = tmp_path / "docker"
    docker.write_text('#!/bin/sh\n[ "$1" = diff ] && echo "A /app/db.sqlite3"\n')
    docker.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))

    (note,) = discarded_files.list_notes(
        "notes", [{"Id": "1", "Name": "/notes-1", "Mounts": [], "Config": {}}]
    )
    assert "cost" in note
    assert "/app/db.sqlite3" in note["message"]
