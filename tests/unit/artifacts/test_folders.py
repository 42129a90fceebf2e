"""Folder uploads: file selection, manifest validation, storage and cleanup."""

import asyncio
import json
import os
import shutil
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.file_selection import build_manifest
from loadbalancer.artifacts.folders.manager import FolderManager, FolderUpload, FolderUploadResult
from loadbalancer.artifacts.folders.store import FolderStore
from loadbalancer.artifacts.manifest import ManifestEntry, validate_manifest
from loadbalancer.artifacts.uploads import CorruptedUploadError, UploadStore, compress_chunk, compute_blob
from loadbalancer.errors import BackendError, BadRequestError
from tests.support.assertions import expect_error
from tests.support.folders import git, uploaded_paths, write_files


def test_skips_git_ignored_files(tmp_path: Path) -> None:
    names = ("a.py", "gone.py", "secret", "web/b.py", "web/secret", "dist/c.js", "lib/d.py", "lib/own")
    write_files(
        tmp_path, {**dict.fromkeys(names, ""), ".gitignore": "secret\ndist/\n", "lib/.gitignore": "own"}
    )
    git(tmp_path, "init")
    git(tmp_path / "lib", "init")
    git(tmp_path, "add", "gone.py")
    (tmp_path / "gone.py").unlink()
    assert uploaded_paths(tmp_path) == {".gitignore", "a.py", "web/b.py", "lib/.gitignore", "lib/d.py"}
    assert uploaded_paths(tmp_path / "web") == {"b.py"}
    assert uploaded_paths(tmp_path / "dist") == {"c.js"}


def test_fails_when_git_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_files(tmp_path, {".git": "gitdir: nowhere", "secret": ""})
    with expect_error(BadRequestError, ErrorCode.GIT_ERROR, "nowhere"):
        build_manifest(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    with expect_error(BadRequestError, ErrorCode.GIT_NOT_INSTALLED, str(tmp_path)):
        build_manifest(tmp_path)


def test_skips_environments_and_caches_without_git(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    stay = (".env", ".env.local", "e/pyvenv.cfg", "node_modules/x", "__pycache__/a", "loadbalancer/key")
    write_files(tmp_path, dict.fromkeys(stay, ""))
    os.mkfifo(tmp_path / "pipe")
    with expect_error(BadRequestError, ErrorCode.EMPTY_FOLDER, str(tmp_path)):
        build_manifest(tmp_path)
    assert uploaded_paths(write_files(tmp_path, {"env/settings.py": ""})) == {"env/settings.py"}


def test_rejects_non_utf8_name(tmp_path: Path) -> None:
    with expect_error(BadRequestError, ErrorCode.INVALID_MANIFEST, "UTF-8"):
        build_manifest(write_files(tmp_path, {os.fsdecode(b"caf\xe9"): ""}))


def receive_folder(tmp_path: Path, lines: list[dict[str, Any]], pack: bytes) -> FolderUploadResult:
    uploads, listing = UploadStore(tmp_path / "uploads"), "\n".join(map(json.dumps, lines)).encode()
    for data in (listing, pack):
        uploads.write_chunk(compute_blob([data]), 0, compress_chunk(data))
    sent = FolderUpload(listing=compute_blob([listing]), pack=compute_blob([pack]))
    return asyncio.run(FolderManager(tmp_path / "root", set).import_upload(sent, uploads))


def link(path: str, target: str) -> dict[str, Any]:
    return {"path": path, "kind": "link", "target": target}


@pytest.mark.parametrize(
    "lines",
    [
        *([{"path": path}] for path in ("../x", "a/../../x", "/x", "", ".", "a//b", "a\0", "я" * 128)),
        [{"path": "a/" * 100 + "a"}],
        *([{"path": "a", "kind": kind}] for kind in ("device", "hardlink", "fifo")),
        [{"path": "a", "digest": "sha256:../../x"}],
        [{"path": "a", "size": -1}],
        *([link("a/b", target)] for target in ("/x", "../..", "", "c/../..")),
        [link("a", "."), link("a/b", "..")],
        [link("a", "b"), {"path": "a"}],
        [{"path": "a"}, {"path": "a/b/c"}],
    ],
)
def test_rejects_unsafe_manifest(tmp_path: Path, lines: list[dict[str, Any]]) -> None:
    with pytest.raises(BadRequestError):
        receive_folder(tmp_path, lines, b"0\n")
    assert os.listdir(tmp_path) == ["uploads"]


@pytest.mark.slow
def test_symlink_pairs_cannot_escape(tmp_path: Path) -> None:
    targets = ["/".join(parts) for n in (1, 2, 3) for parts in product(("..", ".", "a", "b", "d"), repeat=n)]

    def passing(path: str) -> list[str]:
        passed = []
        for target in targets:
            try:
                passed.append(validate_manifest([ManifestEntry(path, "link", target=target)])[0].target)
            except BadRequestError:
                assert ".." in target
        return passed

    (tmp_path / "d").mkdir()
    for pair in product(passing("a"), {*map(os.path.normpath, passing("d/b"))}):
        links = [tmp_path / "a", tmp_path / "d/b"]
        for one, target in zip(links, pair, strict=True):
            one.unlink(missing_ok=True)
            one.symlink_to(target)
        assert all(os.path.realpath(one).startswith(str(tmp_path)) for one in links if one.exists()), pair


@pytest.mark.parametrize("pack", [b"0\nab", b"0\nabX", b"1\nabc", b"abc"])
def test_corrupt_archive_creates_no_folder(tmp_path: Path, pack: bytes) -> None:
    lines = [{"path": "a", **compute_blob([b"abc"]).model_dump()}]
    with pytest.raises((CorruptedUploadError, BadRequestError)):
        receive_folder(tmp_path, lines, pack)
    assert receive_folder(tmp_path, lines, b"") == FolderUploadResult([0])
    name = receive_folder(tmp_path, lines, b"0\nabc").folder
    assert FolderStore(tmp_path / "root").list_names() == [name]


@pytest.mark.usefixtures("usual_umask")
async def test_copy_preserves_names_links_and_modes(tmp_path: Path) -> None:
    names = ("привет/мир.py", "日本語.txt", "e\u0301", "\u00e9", "a b\n\\c", "-rf", "مرحبا", "run")
    source = write_files(tmp_path / "source", {name: name for name in names})
    (source / "run").chmod(0o4755)
    (source / "empty").mkdir()
    (source / "привет/link").symlink_to("../run")
    folders = FolderManager(tmp_path / "root", set)
    copy = folders.root / await folders.copy(source)
    assert build_manifest(copy) == build_manifest(source)
    assert uploaded_paths(copy) == {*names, "empty", "привет/link"}
    assert (copy / "run").stat().st_mode & 0o7700 == 0o700


async def create_versions(tmp_path: Path, folders: FolderManager, count: int) -> list[Path]:
    names = []
    for number in range(count):
        source = write_files(tmp_path / "source", {"same/file": "same", "own": str(number), "lock": "sent"})
        names.append(await folders.copy(source))
        write_files(folders.root / names[-1], {"lock": f"ran{number}"})
        folders.retain({*names})
        await folders.close()
    return [folders.root / name for name in names]


async def test_inactive_folders_share_files_safely(tmp_path: Path) -> None:
    folders = FolderManager(tmp_path / "root", set)
    first, second, third = await create_versions(tmp_path, folders, 3)
    assert (first / "same/file").samefile(second / "same/file")
    write_files(third, {"same/file": "third"})
    async with FolderManager(folders.root, set).use(first.name):
        write_files(first, {"same/file": "first"})
    assert (second / "same/file").read_text() == "same"
    assert [(one / "lock").read_text() for one in (first, second, third)] == ["ran0", "ran1", "ran2"]


async def test_cleanup_keeps_folders_in_use(tmp_path: Path) -> None:
    running: set[str] = set()
    folders = FolderManager(tmp_path / "root", lambda: running)
    first, second, third = await create_versions(tmp_path, folders, 3)
    running.add(first.name)
    waiting = await folders.copy(tmp_path / "source")
    folders.retain({third.name})
    await folders._cleanup_tasks.join()
    assert {*FolderStore(folders.root).list_names()} == {first.name, third.name, waiting}
    assert {one.read_text() for one in folders.root.glob("contents/*")} == {"same", "sent", "0", "2"}
    with expect_error(BackendError, ErrorCode.FOLDER_NOT_FOUND, second.name):
        folders.check_exists(second.name)
    running.clear()
    folders.retain(())
    await folders.close()
    assert not folders.root.exists()


async def test_failed_starts_leave_no_folders(tmp_path: Path) -> None:
    (earlier,) = await create_versions(tmp_path, FolderManager(tmp_path / "root", set), 1)
    folders = FolderManager(tmp_path / "root", set)
    for _ in range(3):
        last = await folders.copy(tmp_path / "source")
    assert {*FolderStore(folders.root).list_names()} == {earlier.name, last}
    await folders.close()
    assert FolderStore(folders.root).list_names() == [earlier.name]


async def test_cleanup_does_not_follow_symlinks(tmp_path: Path) -> None:
    (folder,) = await create_versions(tmp_path, FolderManager(tmp_path / "root", set), 1)
    shutil.move(folder / "same", tmp_path / "data")
    (folder / "same").symlink_to(tmp_path / "data")
    FolderStore(folder.parent).share(folder.name)
    FolderStore(folder.parent).remove(folder.name)
    assert (tmp_path / "data/file").stat().st_nlink == 1


async def test_detects_corrupt_stored_content(tmp_path: Path) -> None:
    folders, source = (
        FolderManager(tmp_path / "root", set),
        write_files(tmp_path / "source", {"a": "a", "b": "b"}),
    )
    folders.retain({first := await folders.copy(source)})
    for content in folders.root.glob("contents/*"):
        content.write_text("")
    with expect_error(BackendError, ErrorCode.UPLOAD_CORRUPTED):
        await folders.copy(source)
    assert FolderStore(folders.root).list_names() == [first]
    assert build_manifest(folders.root / await folders.copy(source)) == build_manifest(source)
