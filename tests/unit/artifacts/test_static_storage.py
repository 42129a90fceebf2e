"""Static files share the disk with version folders, and still never change."""

import asyncio
import errno
import gzip
import io
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.folders.manager import FolderManager
from loadbalancer.artifacts.folders.store import FolderStore
from loadbalancer.artifacts.static.manager import StaticCache, StaticFileManager
from loadbalancer.artifacts.static.store import OWN_CHARSET_MARK, STALE_MARK
from loadbalancer.errors import BackendError
from loadbalancer.routing.static_plan import StaticPlan, StaticVersion
from tests.support.assertions import expect_error
from tests.support.folders import write_files
from tests.support.harness import eventually
from tests.support.static_files import copy_from_disk, make_version, read_files

LARGE = "x" * 1_000_000


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[StaticFileManager]:
    with closing(StaticCache(tmp_path / "state/static")) as cache:
        yield StaticFileManager(cache, "site", copy_from_disk)


@pytest.fixture
def folders(tmp_path: Path) -> FolderManager:
    return FolderManager(tmp_path / "state/folders", set)


async def deploy(source: Path, folders: FolderManager, manager: StaticFileManager, key: str) -> Path:
    folders.retain({*FolderStore(folders.root).list_names()})
    folder = folders.root / await folders.copy(source, is_idle=True)
    await manager.prepare(StaticVersion(key, (("", "dist"),), folder=str(folder)))
    return folder


def count_read_bytes() -> int:
    return int(Path("/proc/self/io").read_text().split("rchar:")[1].split()[0])


def count_written_bytes() -> int:
    return int(Path("/proc/self/io").read_text().split("wchar:")[1].split()[0])


@pytest.mark.linux("/proc")
async def test_stored_file_is_not_written_again(tmp_path: Path, manager: StaticFileManager) -> None:
    site = write_files(tmp_path / "site", {"large": LARGE})
    await manager.prepare(make_version(site))
    before = count_written_bytes()
    await manager.prepare(make_version(site, key="v2"))
    assert count_written_bytes() - before < len(LARGE) / 2
    assert read_files(manager, "v2") == {b"/large": LARGE.encode()}


@pytest.mark.linux("/proc")
async def test_unchanged_upload_is_not_read_again(
    tmp_path: Path, folders: FolderManager, manager: StaticFileManager
) -> None:
    source = write_files(tmp_path / "source", {"dist/large": LARGE * 10, "dist/page": "1"})
    first = await deploy(source, folders, manager, "v1")
    name = await folders.copy(write_files(source, {"dist/page": "2"}), is_idle=True)
    index = folders.root / f"{name}.index"
    os.utime(index, ns=(0, index.stat().st_mtime_ns + 1))  # The clock may not have ticked since the upload.

    before = count_read_bytes()
    await manager.prepare(StaticVersion("v2", (("", "dist"),), folder=str(first.with_name(name))))

    assert count_read_bytes() - before < len(LARGE) * 5
    assert read_files(manager, "v2") == {b"/large": LARGE.encode() * 10, b"/page": b"2"}


async def test_build_that_edits_an_upload_is_served(
    tmp_path: Path, folders: FolderManager, manager: StaticFileManager
) -> None:
    source = write_files(tmp_path / "source", {"dist/page": "sent"})
    await deploy(source, folders, manager, "v1")

    async with folders.use(await folders.copy(source, is_idle=True)) as folder:
        write_files(folder, {"dist/page": "edit"})
        await manager.prepare(StaticVersion("v2", (("", "dist"),), folder=str(folder)))

    assert read_files(manager, "v2") == {b"/page": b"edit"}


async def test_marks_follow_the_files_from_version_to_version(
    tmp_path: Path, folders: FolderManager, manager: StaticFileManager
) -> None:
    async def list_marks(key: str) -> set[bytes]:
        await deploy(source, folders, manager, key)
        return {path for path in manager.store.read_manifest(key, {}) if not path.startswith(b"/")}

    source = write_files(tmp_path / "source", {"dist/a.html": "<meta charset=latin1>", "dist/b.js": "new"})
    (source / "dist/b.js.gz").write_bytes(gzip.compress(b"old"))
    marks = {OWN_CHARSET_MARK + b"/a.html", STALE_MARK + b"/b.js.gz"}
    assert [await list_marks("v1"), await list_marks("v2")] == [marks, marks]

    write_files(source, {"dist/a.html": "", "dist/b.js": "old"})
    assert await list_marks("v3") == set()


@pytest.mark.parametrize("writer", ["first", "second"])
async def test_program_changes_only_its_own_folder(
    tmp_path: Path, folders: FolderManager, manager: StaticFileManager, writer: str
) -> None:
    source = write_files(tmp_path / "source", {"dist/page": "sent"})
    versions = {key: await deploy(source, folders, manager, key) for key in ("first", "second")}
    assert (versions["first"] / "dist/page").samefile(versions["second"] / "dist/page")
    async with FolderManager(folders.root, set).use(versions[writer].name) as folder:  # As after a restart.
        write_files(folder, {"dist/page": "edit"})
    versions["third"] = await deploy(source, folders, manager, "third")
    for key, folder in versions.items():
        assert read_files(manager, key) == {b"/page": b"sent"}
        assert (folder / "dist/page").read_text() == ("edit" if key == writer else "sent")


async def test_built_file_is_not_linked_to_its_folder(
    tmp_path: Path, folders: FolderManager, manager: StaticFileManager
) -> None:
    name = await folders.copy(write_files(tmp_path / "source", {"dist/page": "sent"}), is_idle=True)
    async with folders.use(name) as folder:
        write_files(folder, {"dist/built": "built"})
        await manager.prepare(StaticVersion("v1", (("", "dist"),), folder=str(folder)))
        write_files(folder, {"dist/page": "edit", "dist/built": "again"})
    assert read_files(manager) == {b"/page": b"sent", b"/built": b"built"}


async def test_files_outlive_the_folder_that_they_are_linked_to(
    tmp_path: Path, folders: FolderManager, manager: StaticFileManager
) -> None:
    await deploy(write_files(tmp_path / "source", {"dist/page": "sent"}), folders, manager, "v1")
    await folders.close()
    assert not folders.root.exists()
    assert read_files(manager) == {b"/page": b"sent"}


@pytest.mark.parametrize("code", [errno.EPERM, errno.EMLINK])
async def test_copies_where_links_fail(
    tmp_path: Path,
    folders: FolderManager,
    manager: StaticFileManager,
    monkeypatch: pytest.MonkeyPatch,
    code: int,
) -> None:
    def fail(*paths: object) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "link", fail)
    folder = await deploy(write_files(tmp_path / "source", {"dist/page": "sent"}), folders, manager, "v1")
    assert ((folder / "dist/page").read_text(), read_files(manager)) == ("sent", {b"/page": b"sent"})


async def test_damaged_content_is_neither_linked_nor_served(
    tmp_path: Path, folders: FolderManager, manager: StaticFileManager
) -> None:
    source = write_files(tmp_path / "source", {"dist/page": "sent"})
    folders.retain({name := await folders.copy(source)})
    (content,) = folders.root.glob("contents/*")
    content.write_text("torn")
    await manager.prepare(StaticVersion("v1", (("", "dist"),), folder=str(folders.root / name)))
    manager.store.add(io.BytesIO(b"next"))  # It must not be written through the rejected link.
    assert (read_files(manager), content.read_text()) == ({b"/page": b"sent"}, "torn")
    with expect_error(BackendError, ErrorCode.UPLOAD_CORRUPTED):
        await folders.copy(source, is_idle=True)


async def test_linked_files_keep_their_modes(tmp_path: Path, folders: FolderManager) -> None:
    source = write_files(tmp_path / "source", {"a": "same", "key": "same", "run": "same", "z": "same"})
    (source / "key").chmod(0o600)
    (source / "run").chmod(0o755)
    folders.retain(())
    modes = []
    for is_idle in (False, True):
        async with folders.use(await folders.copy(source, is_idle=is_idle)) as folder:
            modes.append({file.name: file.stat().st_mode for file in folder.iterdir()})
    assert modes[0] == modes[1]
    await folders.close()


async def test_public_file_is_not_linked_to_a_private_one(tmp_path: Path, folders: FolderManager) -> None:
    source = write_files(tmp_path / "source", {"page": "same"})
    (source / "page").chmod(0o600)
    folders.retain({await folders.copy(source, is_idle=True)})
    (source / "page").chmod(0o644)
    linked, copied = [folders.root / await folders.copy(source, is_idle=idle) for idle in (True, False)]
    assert (linked / "page").stat().st_mode == (copied / "page").stat().st_mode


async def test_files_are_missing_until_a_copy_succeeds(tmp_path, manager):
    version = StaticVersion("1", (("", "dist"),), folder=str(tmp_path))
    manager.retain(StaticPlan(str(manager.store.root), version))
    assert manager.find_problem() == ""

    await asyncio.to_thread(eventually, manager.find_problem, "the copy fails")
    assert "dist" in manager.find_problem()

    (tmp_path / "dist").mkdir()
    (tmp_path / "dist/index.html").write_text("hello")
    await manager.read_manifest(version)
    assert manager.find_problem() is None
    await manager.close()
