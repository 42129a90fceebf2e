"""The search for the written files of the containers that Compose runs, when it fails."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from loadbalancer.cli.compose.checks import discarded_files
from loadbalancer.cli.errors import CommandError


@pytest.mark.parametrize("step", ["observe_replicas", "run_docker"])
def test_a_failed_check_needs_consent(monkeypatch: pytest.MonkeyPatch, step: str) -> None:
    replica = {"Id": "1", "Name": "/notes-1", "Mounts": [], "Config": {}}
    monkeypatch.setattr(discarded_files, "observe_replicas", Mock(return_value=[replica]))
    monkeypatch.setattr(discarded_files, step, Mock(side_effect=CommandError("the disk is full")))

    (note,) = discarded_files.check_load_balancer("docker://shop-notes-1")
    assert note["cost"] == "data"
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
