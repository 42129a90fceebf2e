"""A new folder takes over the unchanged files of an idle one, and no version can change another."""

import errno
import os
import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from loadbalancer.artifacts.file_selection import build_manifest
from loadbalancer.artifacts.folders import exchange
from loadbalancer.artifacts.folders.index import FolderIndex, make_stamp
from loadbalancer.artifacts.folders.manager import FolderManager
from loadbalancer.artifacts.folders.store import FolderStore
from loadbalancer.errors import BackendError
from tests.support.folders import write_files

FILES = {"lib/same": "same", "lib/empty": "", "other/same": "else", "page": "1"}


class Service:
    """The folders of a service whose newest version always runs."""

    def __init__(self, directory: Path) -> None:
        self.source = directory / "source"
        self.running: set[str] = set()
        self.retained: set[str] = set()
        self.manager = FolderManager(directory / "root", lambda: self.running)
        self.store = FolderStore(self.manager.root)

    async def deploy(self, files: Mapping[str, str]) -> Path:
        name = await self.manager.copy(write_files(self.source, dict(files)))
        self.retained = self.retained | {name}
        self.manager.retain(self.retained)
        await self.manager.close()
        self.running = {name}

        # An index does not vouch for the files that were made in its own tick of the clock.
        clock = self.source.with_name("clock")
        index = self.store.root / f"{name}.index"
        clock.touch()
        while clock.stat().st_mtime_ns <= index.stat().st_mtime_ns:
            clock.touch()
        index.touch()
        return self.store.root / name

    def restart(self) -> None:
        self.manager = FolderManager(self.store.root, lambda: self.running)


@pytest.fixture
def service(tmp_path: Path) -> Service:
    return Service(tmp_path)


async def deploy_twice(service: Service) -> tuple[Path, Path]:
    """Return the folder of an idle version, and that of the running one."""
    return await service.deploy(FILES), await service.deploy({"page": "2"})


def read_inodes(folder: Path) -> dict[str, int]:
    return {path: (folder / path).stat().st_ino for path in FILES}


def assert_private(folder: Path) -> None:
    assert {(folder / path).stat().st_nlink for path in FILES} == {1}


@pytest.mark.linux("/proc, which shows that a file is not open")
async def test_only_the_difference_is_written(service: Service) -> None:
    first, second = await deploy_twice(service)
    idle, running = read_inodes(first), read_inodes(second)
    service.restart()
    service.manager.retain(service.retained)

    third = await service.deploy({"page": "3"})

    taken = {path for path, inode in read_inodes(third).items() if inode == idle[path]}
    assert taken - {"page"} == FILES.keys() - {"page"}
    assert read_inodes(second) == running
    assert build_manifest(third) == build_manifest(service.source)
    assert (third / "lib/same").stat().st_mtime_ns == (second / "lib/same").stat().st_mtime_ns


async def test_each_version_writes_only_its_own_files(service: Service) -> None:
    folders = [*await deploy_twice(service), await service.deploy({"page": "3"})]

    for number, folder in reversed(list(enumerate(folders))):
        async with service.manager.use(folder.name):
            assert {path: (folder / path).read_text() for path in FILES} == FILES | {"page": str(number + 1)}
            write_files(folder, dict.fromkeys(FILES, f"written by {number}"))

    assert [(folder / "lib/same").read_text() for folder in folders] == [f"written by {n}" for n in range(3)]
    assert build_manifest(await service.deploy({})) == build_manifest(service.source)


def write_and_restore_time(folder: Path) -> None:
    status = (folder / "lib/same").stat()
    (folder / "lib/same").write_text("edit")
    os.utime(folder / "lib/same", ns=(status.st_atime_ns, status.st_mtime_ns))


def swap_directories(folder: Path) -> None:
    (folder / "lib").rename(folder / "swap")
    (folder / "other").rename(folder / "lib")
    (folder / "swap").rename(folder / "other")


def link_directory(folder: Path) -> None:
    (folder / "lib").rename(folder / "moved")
    (folder / "lib").symlink_to("moved")


@pytest.mark.parametrize(
    "change",
    [
        write_and_restore_time,
        swap_directories,
        link_directory,
        lambda folder: (folder / "lib/same").chmod(0o600),
        lambda folder: os.link(folder / "lib/same", folder / "second name"),
    ],
)
@pytest.mark.usefixtures("usual_umask")
async def test_file_that_a_program_has_changed_stays_in_its_folder(
    service: Service, change: Callable[[Path], None]
) -> None:
    first, _ = await deploy_twice(service)
    change(first)
    inode = (first / "lib/same").stat().st_ino

    third = await service.deploy({"page": "3"})

    assert (first / "lib/same").stat().st_ino == inode
    assert build_manifest(third) == build_manifest(service.source)
    assert_private(third)


async def test_daemon_of_an_old_version_cannot_write_into_the_new_one(service: Service) -> None:
    first, _ = await deploy_twice(service)

    with (first / "lib/empty").open("a") as log:
        third = await service.deploy({"page": "3"})
        log.write("still running")

    assert (third / "lib/empty").read_text() == ""


@pytest.mark.linux("/proc, which shows that a file is not open")
async def test_unchanged_directory_moves_as_a_whole(service: Service) -> None:
    first = await service.deploy(FILES | {"lib/deep/same": "deep"})
    await service.deploy({"page": "2"})
    manifest, inode = build_manifest(first), (first / "lib").stat().st_ino

    third = await service.deploy({"lib/deep/new": "new", "other/same": "edit"})

    assert (third / "lib").stat().st_ino == inode
    assert (build_manifest(first), build_manifest(third)) == (manifest, build_manifest(service.source))
    assert len(service.store.list_unchanged(third.name)) == len(FILES) + 2
    assert_private(third)


@pytest.mark.parametrize(
    "reason", ["written file", "attribute", "working directory", "removed file", "new directory"]
)
@pytest.mark.linux("/proc, which shows that a file is not open")
async def test_directory_that_differs_or_is_in_use_gives_only_its_files(
    service: Service, reason: str
) -> None:
    first = await service.deploy(FILES | {"lib/deep/same": "deep", "lib/deep/old": "old"})
    await service.deploy({"page": "2"})
    deep = first / "lib/deep"
    if reason == "written file":
        (deep / "upload").write_text("data")
    elif reason == "attribute":
        os.utime(deep, (0, 0))
    elif reason == "removed file":
        (service.source / "lib/deep/old").unlink()
    elif reason == "new directory":
        (service.source / "lib/deep/empty").mkdir()
    names, directory, file = set(deep.iterdir()), deep.stat().st_ino, (deep / "same").stat().st_ino

    with subprocess.Popen("cat", stdin=subprocess.PIPE, cwd=deep if reason == "working directory" else None):  # noqa: ASYNC220
        third = await service.deploy({"page": "3"})

    assert (set(deep.iterdir()), deep.stat().st_ino) == (names, directory)
    assert (third / "lib/deep/same").stat().st_ino == file
    assert build_manifest(third) == build_manifest(service.source)


@pytest.mark.linux("/proc, which shows that a file is not open")
async def test_both_sides_of_a_swap_are_flushed(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    first, _ = await deploy_twice(service)
    events: list[object] = []
    exchange_paths = exchange.exchange_paths
    monkeypatch.setattr(os, "fsync", lambda file: events.append(os.fstat(file).st_ino))
    monkeypatch.setattr(
        exchange, "exchange_paths", lambda *paths: (events.append("swap"), exchange_paths(*paths))
    )

    third = await service.deploy({"page": "3"})

    swap, listing = events.index("swap"), events.index(third.with_suffix(".listing").stat().st_ino)
    assert {(first / "lib").stat().st_ino, first.with_suffix(".shared").stat().st_ino} <= {*events[:swap]}
    assert {first.stat().st_ino, third.stat().st_ino} <= {*events[swap:listing]}


async def test_restored_file_gets_the_current_time(service: Service) -> None:
    _, second = await deploy_twice(service)
    third = await service.deploy({"page": "1"})
    assert (third / "page").stat().st_mtime_ns > (second / "page").stat().st_mtime_ns


@pytest.mark.parametrize("reason", ["running", "building", "pinned", "not adopted"])
async def test_folder_that_may_be_in_use_keeps_its_files(service: Service, reason: str) -> None:
    first, _ = await deploy_twice(service)
    if reason == "running":
        service.running.add(first.name)
    elif reason == "building":
        await service.manager.begin_build(first.name, ())
    elif reason == "pinned":
        service.store.pin(first.name)
    else:
        service.running.clear()
        service.restart()
    inodes = read_inodes(first)

    await service.manager.copy(service.source)

    assert read_inodes(first) == inodes
    assert_private(first)


@pytest.mark.parametrize("index", [None, "{torn"], ids=["earlier release", "corrupted"])
async def test_folder_without_an_index_is_still_shared(service: Service, index: str | None) -> None:
    first, _ = await deploy_twice(service)
    for file in service.store.root.glob("*.index"):
        if index is None:
            file.unlink()
        else:
            file.write_text(index)
    (first / "other/same").write_text("edit")

    third = await service.deploy({"page": "3"})

    assert build_manifest(third) == build_manifest(service.source)
    assert (first / "lib/same").stat().st_nlink > 1
    assert (first / "other/same").read_text() == "edit"


async def test_damaged_contents_never_replace_a_good_copy(service: Service) -> None:
    first, _ = await deploy_twice(service)
    (content,) = [file for file in service.store.root.glob("contents/*") if file.read_text() == "1"]
    content.write_text("X")

    await service.deploy({"page": "3"})

    assert (first / "page").read_text() == "1"


@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES, errno.EINVAL])
@pytest.mark.linux("/proc, which shows that a file is not open")
async def test_failure_half_way_leaves_no_file_in_two_folders(
    service: Service, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    first, second = await deploy_twice(service)
    exchange_paths, calls = exchange.exchange_paths, []

    def fail_once(old: str, new: str) -> None:
        calls.append(old)
        if len(calls) == 2:
            raise OSError(code, os.strerror(code))
        exchange_paths(old, new)

    with monkeypatch.context() as patch:
        patch.setattr(exchange, "exchange_paths", fail_once)
        if code != errno.EIO:  # A directory is read-only, or the file system cannot swap.
            assert_private(await service.deploy({"page": "3"}))
        else:
            with pytest.raises(BackendError):
                await service.deploy({"page": "3"})
            assert set(service.store.list_names()) == {first.name, second.name}

    async with service.manager.use(first.name):
        assert {path: (first / path).read_text() for path in FILES} == FILES
        assert_private(first)


async def test_pruning_keeps_the_contents_that_a_folder_lists(service: Service) -> None:
    _, second = await deploy_twice(service)

    await service.manager.remove_others({second.name})

    contents = {file.read_text() for file in service.store.root.glob("contents/*")}
    assert contents == {"same", "", "else", "2"}
    assert [file.stem for file in service.store.root.glob("*.index")] == [second.name]


def test_index_distrusts_a_file_from_its_own_tick(tmp_path: Path) -> None:
    status = (write_files(tmp_path, {"file": ""}) / "file").stat()
    stamps = {"file": make_stamp(status)}
    assert not FolderIndex(stamps, status.st_ctime_ns).is_unchanged("file", status)
    assert FolderIndex(stamps, status.st_ctime_ns + 1).is_unchanged("file", status)
