"""The shell script with which a note tells the user to move data into a directory."""

import subprocess
from pathlib import Path

import pytest

from loadbalancer.platform.plan.checks.move_script import format_move
from tests.support.folders import write_files


def run(script: str) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(["sh", "-c", script], capture_output=True, text=True)


def read_files(directory: Path) -> dict[str, str]:
    files = filter(Path.is_file, directory.rglob("*"))
    return {str(file.relative_to(directory)): file.read_text() for file in files}


def test_files_move_beside_others(tmp_path: Path) -> None:
    files = {"a b.jpg": "photo", "app.db": "rows", "app.db-wal": "journal"}
    write_files(tmp_path, files | {"data/other": ""})

    script = format_move(tmp_path, ["app.db*", "*.jpg"], "data")
    assert run(script).returncode == 0
    assert read_files(tmp_path) == {f"data/{name}": text for name, text in (files | {"other": ""}).items()}


@pytest.mark.parametrize(
    ("old", "new"),
    [("app.db", "app.db"), ("app.db-wal", "app.db"), ("app.db", "app.db-wal"), ("a.jpg", "a.jpg")],
)
def test_nothing_moves_to_a_place_that_has_such_data(tmp_path: Path, old: str, new: str) -> None:
    files = {old: "written after a rollback", f"data/{new}": "real"}
    write_files(tmp_path, files)

    refused = run(format_move(tmp_path, ["app.db*", "*.jpg"], "data"))
    assert (refused.returncode, read_files(tmp_path)) == (1, files)
    assert f"data/{new}" in refused.stderr
