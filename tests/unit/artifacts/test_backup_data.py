"""The program that packs and unpacks the data of a backup."""

import asyncio
import errno
import io
import mmap
import os
import random
import shutil
import sqlite3
import sys
import tarfile
import tempfile
import time
from contextlib import closing
from pathlib import Path
from subprocess import PIPE
from typing import Any

import pytest

from loadbalancer.artifacts.backup.data_stream import DataTool, FrameParser, run_local_tool
from loadbalancer.artifacts.backup.format import InvalidBackupError
from loadbalancer.artifacts.backup.packing import Packer
from loadbalancer.artifacts.backup.spool import SPOOL_BLOCK_BYTES, Spool
from loadbalancer.artifacts.backup.tool_protocol import Output, Root
from loadbalancer.artifacts.disk import MIN_FREE_BYTES, DiskFullError
from loadbalancer.artifacts.folders.file_kinds import JOURNAL_SUFFIXES
from tests.support.folders import write_files


async def pack(*roots: Root) -> tuple[bytes, dict[str, str]]:
    """Return the members, and the kind of each finding by its path."""
    members = b""
    async with run_local_tool([]) as tool:
        options = {"is_live": True, "scratch": None, "all_paths": [root.path for root in roots]}
        for command in ("pack", "finish"):
            await tool.request(command, roots, **options)
            while not (frame := await tool.read_frame()).is_message:
                members += frame.contents
    return members, {one["path"]: one["kind"] for one in tool.parse_message(frame)["findings"]}


class LiveRoot:
    """Packs a root in this process, so that a test can change it between the steps.

    Args:
        is_live: If false, the first scan sends every file that no program has open.
    """

    def __init__(self, path: Path, *, is_live: bool = True, reserve: int = 0) -> None:
        request = {"is_live": is_live, "scratch": str(path.parent), "reserve": reserve, "all_paths": []}
        request["journal_suffixes"] = JOURNAL_SUFFIXES
        self._stream = tempfile.TemporaryFile()  # noqa: SIM115
        self._output = Output(self._stream)
        self.packer = Packer(request, [Root(0, str(path))], self._output)
        self.result: dict[str, Any] = {}

    def close(self) -> None:
        self.packer.close()
        self._stream.close()

    async def restore(self, path: Path) -> Path:
        self.result = self.packer.finish()
        self._output.flush()
        self._stream.seek(0)
        members = b"".join(frame.contents for frame in FrameParser().feed(self._stream.read()))
        self.close()

        async with run_local_tool([]) as tool:
            await stage(tool, members, path)
            await advance(tool)
            await advance(tool)
        return path


def let_clock_tick() -> None:
    time.sleep(0.06)


def count_rows(path: Path) -> int:
    with closing(sqlite3.connect(path)) as database:
        return int(database.execute("SELECT count(*) FROM t").fetchone()[0])


async def stage(tool: DataTool, members: bytes, path: Path, **fields: Any) -> None:
    await tool.request("unpack", [Root(0, str(path), **{"size": len(members), **fields})])
    await tool.read_message()
    await tool.write(members)
    await tool.read_message()


async def advance(tool: DataTool) -> None:
    await tool.write(b"\n")
    await tool.read_message()


def describe_tree(top: Path) -> dict[str, object]:
    def describe(path: Path) -> object:
        status = path.lstat()
        contents = os.readlink(path) if path.is_symlink() else path.is_file() and path.read_bytes()
        return status.st_mode, status.st_uid, status.st_gid, contents

    return {str(path.relative_to(top)): describe(path) for path in (top, *top.rglob("*"))}


@pytest.mark.slow
@pytest.mark.parametrize("is_mount", [False, True])
async def test_replaces_data_only_at_the_last_step(tmp_path: Path, is_mount: bool) -> None:
    source = write_files(tmp_path / "source", {"a/" + "long" * 40: "text", "empty": "", "\udcff": "odd"})
    (source / "large").write_bytes(os.urandom(1_200_000))
    (source / "link").symlink_to("/etc/passwd")
    (source / "a").chmod(0o2750)
    source.chmod(0o751)
    members, findings = await pack(Root(0, str(source)))
    assert not findings

    data = write_files(tmp_path / "data", {"present": "old"})
    before = describe_tree(data)
    aside = tmp_path / "aside" / "data"
    for steps in range(3):
        async with run_local_tool([]) as tool:
            await stage(tool, members, data, is_mount=is_mount, replaced_data_path=str(aside))
            for _ in range(steps):
                await advance(tool)
        if steps < 2:
            assert describe_tree(data) == before
            assert sorted(os.listdir(tmp_path)) == ["data", "source"]

    assert describe_tree(data) == describe_tree(source)
    assert (aside / "present").read_text() == "old"


def change_randomly(top: Path, rng: random.Random) -> None:
    """Create, overwrite, shorten, rename or remove an entry. Any entry may change its type."""
    path = rng.choice([top, *(path for path in sorted(top.rglob("*")) if path.is_dir())]) / rng.choice("abc")
    action = rng.choice(["file", "file", "directory", "link", "remove", "write", "write", "rename"])
    if path.is_file() and action == "write":
        with path.open("r+b") as file:
            file.seek(rng.randrange(3 * SPOOL_BLOCK_BYTES))
            file.write(b"changed")
            file.truncate(rng.choice([0, SPOOL_BLOCK_BYTES, path.stat().st_size]))
    elif path.exists() and action == "rename":
        path.rename(top / f"renamed-{rng.random()}")
    else:
        shutil.rmtree(path, ignore_errors=True)
        path.unlink(missing_ok=True)
        if action == "file":
            path.write_bytes(rng.randbytes(rng.choice([0, 9, SPOOL_BLOCK_BYTES, 2 * SPOOL_BLOCK_BYTES + 1])))
        elif action == "directory":
            write_files(path, {"a": "text"})
        elif action == "link":
            path.symlink_to("nowhere")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
async def test_the_copy_is_the_tree_of_the_freeze(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    data = write_files(tmp_path / "data", {"a/b/c": "text"})

    def change() -> None:
        for _ in range(40):
            change_randomly(data, rng)

    change()
    let_clock_tick()
    live = LiveRoot(data, is_live=bool(seed % 2))
    assert live.packer.pack()

    change()
    live.packer.copy_frozen()
    frozen = describe_tree(data)
    change()

    assert describe_tree(await live.restore(tmp_path / "restored")) == frozen
    assert live.result == {"findings": [], "with_aof": []}


async def test_sees_a_write_that_leaves_the_times_alone(tmp_path: Path) -> None:
    data = write_files(tmp_path / "data", {"mapped": "0"})
    with (data / "mapped").open("r+b") as file:
        pages = mmap.mmap(file.fileno(), 0)

    with pages:
        pages[:] = b"1"
        let_clock_tick()
        live = LiveRoot(data)
        live.packer.pack()
        pages[:] = b"2"
        live.packer.copy_frozen()

    assert (await live.restore(tmp_path / "restored") / "mapped").read_text() == "2"


async def test_reports_a_writer_that_is_not_frozen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = write_files(tmp_path / "data", {"busy": "", "quiet": ""})
    update = Spool.update

    def update_and_write(*arguments: Any) -> bool:
        has_differed = update(*arguments)
        with (data / "busy").open("a") as file:
            file.write("more")
        return has_differed

    monkeypatch.setattr(Spool, "update", update_and_write)
    live = LiveRoot(data)
    assert not live.packer.pack()
    live.packer.copy_frozen()
    await live.restore(tmp_path / "restored")
    assert [(one["path"], one["kind"]) for one in live.result["findings"]] == [("busy", "changed")]


@pytest.mark.slow
@pytest.mark.parametrize("is_frozen", [False, True])
@pytest.mark.parametrize("root", ["data", "data/rows ?"])
async def test_sqlite_has_its_committed_rows(tmp_path: Path, root: str, is_frozen: bool) -> None:
    data = write_files(tmp_path / "data", {"photo": ""})

    # Closing a file drops all of a process's locks on it, so the writer needs a process of its own.
    program = "import sqlite3, sys; d = sqlite3.connect(sys.argv[1], isolation_level=None)\n"
    program += "for line in sys.stdin: d.execute(line).fetchall(); print(flush=True)"
    command = [sys.executable, "-IS", "-c", program, str(data / "rows ?")]
    writer = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)

    async def execute(*statements: str) -> None:
        assert writer.stdin
        assert writer.stdout
        for statement in statements:
            writer.stdin.write(f"{statement}\n".encode())
            assert await writer.stdout.readline()

    insert = "INSERT INTO t VALUES (1)"
    await execute("PRAGMA journal_mode = WAL", "CREATE TABLE t (n)", insert, "BEGIN", insert)
    live = LiveRoot(tmp_path / root)
    assert live.packer.pack()

    await execute("COMMIT", "BEGIN", insert)
    if is_frozen:
        live.packer.copy_frozen()
    restored = await live.restore(tmp_path / "restored")
    await writer.communicate(b"")

    assert count_rows(restored / "rows ?" if restored.is_dir() else restored) == 1 + is_frozen


async def test_file_names_decide_nothing(tmp_path: Path) -> None:
    names = (
        "pg/PG_VERSION",
        "pg/global/pg_control",
        "postmaster.pid",
        "a.duckdb",
        "a.duckdb.wal",
        "broken-wal",
    )
    data = write_files(tmp_path / "data", dict.fromkeys(names, "text"))
    (data / "broken").write_bytes(b"SQLite format 3\0".ljust(512, b"x"))
    before = describe_tree(data)
    write_files(data, {"pg/postmaster.pid": "1"})

    live = LiveRoot(data)
    assert live.packer.pack()
    assert describe_tree(await live.restore(tmp_path / "restored")) == before


def test_only_a_file_in_use_needs_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = write_files(tmp_path / "data", {"large": "x" * 100_000, "small": "x" * 100})
    usage = shutil.disk_usage(tmp_path)._replace(free=1000)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    let_clock_tick()

    def pack_while_open(name: str) -> bool:
        with (data / name).open("a"), closing(LiveRoot(data, reserve=MIN_FREE_BYTES)) as live:
            return live.packer.pack()

    assert pack_while_open("small")
    with pytest.raises(OSError, match="lacks") as error:
        pack_while_open("large")
    assert error.value.errno == errno.ENOSPC


async def test_follows_only_the_links_to_data_in_a_version_folder(tmp_path: Path) -> None:
    write_files(
        tmp_path, {"root/1/data/rows.json": "rows", "root/persistent/data/own": "", "secret": "secret"}
    )
    data = tmp_path / "root" / "persistent" / "data"
    (data / "rows.json").symlink_to("../../1/data/rows.json")
    (data / "outside").symlink_to(tmp_path / "secret")

    (data / "inside").symlink_to("own")
    links = (str(data.parent), str(tmp_path / "root"))

    members, findings = await pack(Root(0, str(data), links=links))

    assert findings == {"outside": "link"}
    with tarfile.open(fileobj=io.BytesIO(members)) as archive:
        assert archive.getmember("data/0/rows.json").isfile()
        assert archive.getmember("data/0/outside").issym()

    write_files(tmp_path, {"root/1/data/rows.json-wal": "journal"})
    async with run_local_tool([]) as tool:
        await stage(tool, members, data, links=links, replaced_data_path=str(tmp_path / "aside" / "data"))
        await advance(tool)
        await advance(tool)
    assert (tmp_path / "aside/data/rows.json").read_text() == "rows"
    assert (tmp_path / "aside/data/rows.json-wal").read_text() == "journal"
    assert (tmp_path / "aside/data/outside").is_symlink()


def test_no_database_is_locked_while_the_output_may_block(tmp_path: Path) -> None:
    databases = [write_files(tmp_path, {"photo": ""}) / "rows.db"]
    for path in databases:
        with closing(sqlite3.connect(path)) as database:
            database.executescript("PRAGMA synchronous = OFF; CREATE TABLE t (n)")

    sent = bytearray()

    class FullPipe(io.FileIO):
        """Never has room, so each write stands for one that waits for the client."""

        def write(self, data: Any) -> int:
            for path in databases:
                with closing(sqlite3.connect(path, timeout=0)) as writer:
                    try:
                        writer.execute("BEGIN EXCLUSIVE")
                    except sqlite3.OperationalError:
                        pytest.fail(f"{path} is locked")
            sent.extend(data)
            return len(data)

    request: dict[str, Any] = {"is_live": True, "scratch": None, "reserve": 0, "all_paths": []}
    request["journal_suffixes"] = JOURNAL_SUFFIXES
    reading, writing = os.pipe()
    with FullPipe(reading) as pipe, open(writing, "wb"):
        output = Output(pipe)
        packer = Packer(request, [Root(0, str(tmp_path))], output)
        packer.pack()
        packer.finish()
        packer.close()
        output.flush()
    assert sent.count(b"SQLite format 3") == len(databases)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "kind"),
    [
        ("data/0/../../file", tarfile.REGTYPE),
        ("/data/0/file", tarfile.REGTYPE),
        ("data/1/file", tarfile.REGTYPE),
        ("data/0/link/file", tarfile.REGTYPE),
        ("data/0/link", tarfile.REGTYPE),
        ("data/0/link", tarfile.DIRTYPE),
        ("data/0/device", tarfile.CHRTYPE),
    ],
)
async def test_unpacks_nothing_outside_the_root(tmp_path: Path, path: str, kind: bytes) -> None:
    members = b""
    for name, member_type in (("data/0", tarfile.DIRTYPE), ("data/0/link", tarfile.SYMTYPE), (path, kind)):
        header = tarfile.TarInfo(name)
        header.type = member_type
        header.linkname = str(tmp_path)
        members += header.tobuf()

    async with run_local_tool([]) as tool:
        with pytest.raises(InvalidBackupError):
            await stage(tool, members, tmp_path / "persistent" / "media")
    assert not os.listdir(tmp_path)


async def test_refuses_data_that_does_not_fit(tmp_path: Path) -> None:
    async with run_local_tool([]) as tool:
        with pytest.raises(DiskFullError):
            await stage(tool, b"", tmp_path / "persistent" / "media", size=2**49)
    assert not os.listdir(tmp_path)
