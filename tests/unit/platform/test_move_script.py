"""The shell script with which a note tells the user to move data into a directory."""

import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path, PurePath

import pytest

from loadbalancer.fleet.model.container_data import MOVE_RECORD
from loadbalancer.platform.plan.checks.move_script import format_move, format_upload_move
from tests.support.folders import write_files


def run(script: str) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(["sh", "-c", script], capture_output=True, text=True)


def read_files(directory: Path) -> dict[str, str]:
    files = (path for path in directory.rglob("*") if path.is_file() and not path.is_symlink())
    return {str(file.relative_to(directory)): file.read_text() for file in files}


def test_files_move_beside_others(tmp_path: Path) -> None:
    files = {"a b.jpg": "photo", "app.db": "rows", "app.db-wal": "journal"}
    write_files(tmp_path, files | {"data/other": ""})

    script = format_move(tmp_path, ["app.db*", "*.jpg"])
    assert run(script).returncode == 0

    assert read_files(tmp_path) == {f"data/{name}": text for name, text in (files | {"other": ""}).items()}
    recorded = {link.readlink() for link in (tmp_path / "data" / MOVE_RECORD).iterdir()}
    assert recorded == {tmp_path / "data" / name for name in files}


def test_the_running_program_keeps_using_its_database(tmp_path: Path) -> None:
    def query(statement):
        with closing(sqlite3.connect(tmp_path / "app.db", isolation_level=None)) as database:
            return database.execute(statement).fetchall()

    query("CREATE TABLE orders AS SELECT 1")
    write_files(tmp_path, {"a.jpg": "photo"})
    assert run(format_move(tmp_path, ["app.db*", "*.jpg"])).returncode == 0

    query("INSERT INTO orders VALUES (2)")
    assert query("SELECT * FROM orders") == [(1,), (2,)]
    assert {path.name: path.is_symlink() for path in tmp_path.iterdir()} == {"app.db": True, "data": False}


@pytest.mark.parametrize(
    ("old", "new"),
    [("app.db", "app.db"), ("app.db-wal", "app.db"), ("app.db", "app.db-wal"), ("a.jpg", "a.jpg")],
)
def test_nothing_moves_to_a_place_that_has_such_data(tmp_path: Path, old: str, new: str) -> None:
    files = {old: "written after a rollback", f"data/{new}": "real"}
    write_files(tmp_path, files)

    refused = run(format_move(tmp_path, ["app.db*", "*.jpg"]))
    assert (refused.returncode, read_files(tmp_path)) == (1, files)
    assert f"data/{new}" in refused.stderr


def test_moved_uploads_stay_readable_and_replace_nothing(tmp_path: Path) -> None:
    write_files(tmp_path, {"static/-a b.jpg": "photo", "static/site.css": "code"})
    script = f"cd {tmp_path} && " + format_upload_move({PurePath("static"): [".jpg"]})
    moved = {"static/uploads/-a b.jpg": "photo", "static/site.css": "code"}

    assert [run(script).returncode for _ in range(2)] == [0, 0]
    assert read_files(tmp_path) == moved
    assert (tmp_path / "static/-a b.jpg").read_text() == "photo"

    clash = {"static/c.jpg": "new", "static/uploads/c.jpg": "old"}
    write_files(tmp_path, clash)
    assert run(script).returncode != 0
    assert read_files(tmp_path) == moved | clash
