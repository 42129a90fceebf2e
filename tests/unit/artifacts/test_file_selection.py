"""Choosing the files of a folder, and what their copies keep."""

import errno
import os
import random
from pathlib import Path
from unittest import mock

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.file_selection import find_commit, find_missing_submodules, select_files
from loadbalancer.artifacts.folders.manager import FolderManager
from loadbalancer.backends.process.backend import ProcessBackend
from loadbalancer.errors import BackendError, BadRequestError
from loadbalancer.fleet.state.store import save_with_artifacts
from loadbalancer.util import private_files
from tests.support.assertions import expect_error
from tests.support.folders import add_missing_submodule, commit_all, git, uploaded_paths, write_files


def test_reports_submodules_that_are_not_checked_out(tmp_path: Path) -> None:
    add_missing_submodule(write_files(tmp_path, {"a": ""}), "theme")
    add_missing_submodule(tmp_path, "lib")
    add_missing_submodule(tmp_path / "lib", "inner")
    assert {*select_files(tmp_path).missing_submodules} == {"theme", "lib/inner"}
    assert {*find_missing_submodules(tmp_path)} == {"theme", "lib/inner"}
    assert select_files(tmp_path, exclude=["theme", "/lib/"]).missing_submodules == []


@pytest.mark.parametrize("has_repository", [True, False])
def test_include_adds_ignored_files_and_exclude_wins(tmp_path: Path, has_repository: bool) -> None:
    names = ("a", "docs/b", "dist/c", "dist/c.map", "node_modules/x/dist/d")
    write_files(tmp_path, {**dict.fromkeys(names, ""), ".gitignore": "dist/\nnode_modules"})
    if has_repository:
        git(tmp_path, "init")
    assert uploaded_paths(tmp_path) == {".gitignore", "a", "docs/b"}
    selection = select_files(tmp_path, ["./dist/", ".git*"], ["*.map", "docs"])
    assert [entry.path for entry in selection.entries] == [".gitignore", "a", "dist/c"]


@pytest.mark.parametrize("pattern", ["build", "../*", "/*", ""])
def test_rejects_include_that_matches_nothing_in_the_folder(tmp_path: Path, pattern: str) -> None:
    with expect_error(BadRequestError, ErrorCode.INVALID_PARAMETER, "--include"):
        select_files(write_files(tmp_path, {"a": ""}), [pattern])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_gitignore_applies_without_a_repository(tmp_path: Path, encoding: str) -> None:
    names = ("a.key", "top", "web/top", "web/b.key", "web/public.key", "web/own", "own")
    write_files(tmp_path, {**dict.fromkeys(names, ""), "web/.gitignore": "!public.key\n/own"})
    (tmp_path / ".gitignore").write_text("*.key\r\n/top\r\n.gitignore", encoding)
    assert uploaded_paths(tmp_path) == {"own", "web/top", "web/public.key"}
    assert select_files(tmp_path).warnings == []


@pytest.mark.parametrize("pattern", ["data\\", "[z-a]"])
def test_rejects_an_invalid_pattern(tmp_path, pattern):
    with expect_error(BadRequestError, ErrorCode.INVALID_PARAMETER, ".gitignore"):
        select_files(write_files(tmp_path, {".gitignore": pattern}))


@pytest.mark.slow
def test_patterns_select_what_git_selects(tmp_path):
    names = ("a.json", "b", "data/a.json", "data/b", "data/data/a.json", "data/sub/b", "sub/data/b")
    files = dict.fromkeys(names, "")
    plain, repository = write_files(tmp_path / "plain", files), write_files(tmp_path / "repository", files)
    git(repository, "init")
    patterns = "* */ ** **/ /* *.json b data data/ /data data/* data/** data/**/ **/b data/a.json data/**/b"

    rng = random.Random(1)
    lists = [["data/**", "!data/a.json"], ["*", "!*/", "!*.json"], ["data", "!data/a.json"]]
    lists += (
        [sign + rng.choice(patterns.split()) for sign in ("", "!", rng.choice("!#"), "")] for _ in range(25)
    )

    def select(folder, exclude=()):
        entries = select_files(folder, exclude=exclude).entries
        return {entry.path for entry in entries if entry.is_file}

    for lines in lists:
        lines.append("!.gitignore")
        for folder in (plain, repository):
            write_files(folder, {".gitignore": "\n".join(lines)})
        expected = select(repository)
        assert select(plain) == expected, lines

        for folder in (plain, repository):
            write_files(folder, {".gitignore": ""})
            assert select(folder, lines) == expected, lines


UNREADABLE_PATTERNS = {
    "UTF-16": "keys.json\r\n".encode("utf-16"),
    "appended by PowerShell": b"keys.json\n" + "*.log\r\n".encode("utf-16-le"),
    "Windows-1252": "schlüssel.json".encode("cp1252"),
}


@pytest.mark.parametrize("data", UNREADABLE_PATTERNS.values(), ids=UNREADABLE_PATTERNS)
@pytest.mark.parametrize(
    ("has_git", "name", "folder"),
    [
        (False, "web/.gitignore", "."),
        (True, ".gitignore", "."),
        (True, ".gitignore", "web"),
        (True, "web/.gitignore", "."),
        (True, ".git/info/exclude", "web"),
        (True, ".config/git/ignore", "web"),
    ],
)
def test_refuses_an_ignore_file_that_is_not_utf8(tmp_path, monkeypatch, data, has_git, name, folder):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    write_files(tmp_path, {"web/app/keys.json": ""})
    if has_git:
        git(tmp_path, "init")
    (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / name).write_bytes(data)

    with expect_error(BadRequestError, ErrorCode.INVALID_PARAMETER, name, "UTF-8"):
        select_files(tmp_path / folder)


def test_checks_the_ignore_file_that_the_configuration_of_git_names(tmp_path):
    git(write_files(tmp_path, {"keys.json": ""}), "init")
    git(tmp_path, "config", "core.excludesFile", "mine")
    (tmp_path / "mine").write_bytes(UNREADABLE_PATTERNS["UTF-16"])
    with expect_error(BadRequestError, ErrorCode.INVALID_PARAMETER, "mine", "UTF-8"):
        select_files(tmp_path)


def test_ignore_file_of_an_excluded_folder_does_not_matter(tmp_path):
    git(write_files(tmp_path, {"app.py": "", "vendor/a": ""}), "init")
    (tmp_path / "vendor/.gitignore").write_bytes(UNREADABLE_PATTERNS["UTF-16"])
    assert [entry.path for entry in select_files(tmp_path, exclude=["vendor"]).entries] == ["app.py"]


def test_warns_about_env_files_but_not_templates(tmp_path: Path) -> None:
    git(
        write_files(tmp_path, dict.fromkeys((".env", ".env.production", ".env.example", ".envrc"), "")),
        "init",
    )
    assert [warning.split()[0] for warning in select_files(tmp_path).warnings] == [".env", ".env.production"]


def test_finds_the_commit_and_uncommitted_changes(tmp_path: Path) -> None:
    assert find_commit(write_files(tmp_path, {"a": ""})) is None
    commit_all(tmp_path)
    commit = find_commit(tmp_path)
    assert len(commit or "") == 40
    assert find_commit(write_files(tmp_path, {"a": "edited"})) == f"{commit}-dirty"


@pytest.mark.usefixtures("usual_umask")
async def test_private_files_stay_private(tmp_path: Path) -> None:
    source = write_files(tmp_path / "source", {"key": "same", "page": "same"})
    (source / "key").chmod(0o600)
    folders = FolderManager(tmp_path / "root", set)
    copy = folders.root / await folders.copy(source)
    assert [(copy / name).stat().st_mode & 0o044 for name in ("key", "page")] == [0, 0o044]


async def test_only_unchanged_files_keep_their_time(tmp_path: Path) -> None:
    folders, times = FolderManager(tmp_path / "root", set), []
    folders.retain(())
    for number, text in enumerate(("A", "B", "A")):
        name = await folders.copy(write_files(tmp_path / "source", {"same": "", "page": text}))
        os.utime(folders.root / f"{name}.listing", (number, number))
        times.append([(folders.root / name / file).stat().st_mtime_ns for file in ("same", "page")])
        (clock := tmp_path / "clock").touch()
        while clock.stat().st_mtime_ns <= times[-1][1]:
            clock.touch()  # The file system's clock advances only every few milliseconds.
    assert len({same for same, _ in times}) == 1
    assert times[0][1] < times[1][1] < times[2][1]


async def test_full_disk_does_not_prevent_removing_old_folders(tmp_path: Path) -> None:
    backend = ProcessBackend(file=tmp_path / "state.json")
    folders, source = backend.folders(), write_files(tmp_path / "source", {"a": ""})
    await save_with_artifacts(backend, "0", ())
    old, new = await folders.copy(source), await folders.copy(source)
    await save_with_artifacts(backend, "1", {old, new})
    write = private_files.write_atomically

    def write_if_there_is_room(file: Path, data: bytes) -> None:
        if (folders.root / old).exists():
            raise OSError(errno.ENOSPC, "No space left on device")
        write(file, data)

    with mock.patch.object(private_files, "write_atomically", write_if_there_is_room):
        with expect_error(BackendError, ErrorCode.STORAGE_ERROR):
            await save_with_artifacts(backend, "2", {old, new})
        await save_with_artifacts(backend, "3", {new})
    assert await backend.storage.read_state() == "3"
    folders.check_exists(new)
    await folders.close()
