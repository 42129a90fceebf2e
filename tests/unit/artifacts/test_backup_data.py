"""The program that packs and unpacks the data of a backup."""

import io
import os
import sqlite3
import tarfile
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from loadbalancer.artifacts.backup.data_stream import DataTool, run_local_tool
from loadbalancer.artifacts.backup.data_tool import Output, Packer, Root
from loadbalancer.artifacts.backup.databases import DATABASE_FILE_SUFFIXES, DATABASE_PATTERNS
from loadbalancer.artifacts.backup.format import InvalidBackupError
from loadbalancer.artifacts.disk import DiskFullError
from tests.support.folders import write_files


async def pack(*roots: Root) -> tuple[bytes, dict[str, str]]:
    """Return the members, and the kind of each finding by its path."""
    members = b""
    async with run_local_tool([]) as tool:
        options = {"database_patterns": DATABASE_PATTERNS, "database_suffixes": DATABASE_FILE_SUFFIXES}
        await tool.request("pack", roots, is_live=True, scratch=None, **options)
        while not (frame := await tool.read_frame()).is_message:
            members += frame.contents
    return members, {one["path"]: one["kind"] for one in tool.parse_message(frame)["findings"]}


async def stage(tool: DataTool, members: bytes, path: Path, **fields: Any) -> None:
    await tool.request("unpack", [Root(0, str(path), **{"size": len(members), **fields})])
    await tool.read_message()
    await tool.write(members)
    await tool.read_message()


async def advance(tool: DataTool) -> None:
    await tool.write(b"\n")
    await tool.read_message()


def list_members(members: bytes) -> list[str]:
    with tarfile.open(fileobj=io.BytesIO(members)) as archive:
        return archive.getnames()


def describe_tree(top: Path) -> dict[str, object]:
    def describe(path: Path) -> object:
        status = path.lstat()
        contents = os.readlink(path) if path.is_symlink() else path.is_file() and path.read_bytes()
        return status.st_mode, status.st_uid, status.st_gid, contents

    return {str(path.relative_to(top)): describe(path) for path in (top, *top.rglob("*"))}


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


async def test_sqlite_comes_first_and_no_other_live_database_is_packed(tmp_path: Path) -> None:
    files = ("photo", "CURRENT", "pg/PG_VERSION", "pg/global/1", "idle.db", "busy.duckdb", "busy.duckdb.wal")
    media = write_files(tmp_path / "media", dict.fromkeys(files, "text"))
    (media / "broken").write_bytes(b"SQLite format 3\0".ljust(512, b"x"))
    with closing(sqlite3.connect(tmp_path / "rows ?", isolation_level=None)) as database:
        database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (n); INSERT INTO t VALUES (1)")
        database.executescript("BEGIN; INSERT INTO t VALUES (2)")
        members, findings = await pack(Root(1, str(media)), Root(0, str(tmp_path / "rows ?")))

    assert findings == {"pg": "database", "busy.duckdb": "database"}
    assert list_members(members)[:3] == ["data/1/broken", "data/0", "data/1"]
    assert list_members(members)[3:] == [
        f"data/1/{name}" for name in ("CURRENT", "busy.duckdb.wal", "idle.db", "photo")
    ]
    with tarfile.open(fileobj=io.BytesIO(members)) as archive:
        archive.extract("data/0", tmp_path, filter="data")
    with closing(sqlite3.connect(tmp_path / "data" / "0")) as copy:
        assert copy.execute("SELECT n FROM t").fetchall() == [(1,)]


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


async def test_uploads_with_the_names_of_markers_take_no_other_upload_with_them(tmp_path: Path) -> None:
    for kind, (markers, _) in DATABASE_PATTERNS.items():
        names = [marker.removesuffix("/").replace("*", "1") for marker in markers]
        write_files(tmp_path / kind, dict.fromkeys([*names, "appendonlydir", "photo"], ""))
    redis = ("appendonly.aof.manifest", "appendonly.aof.1.base.rdb", "appendonly.aof.1.incr.aof")
    write_files(tmp_path / "appendonlydir", dict.fromkeys(redis, ""))

    members, findings = await pack(Root(0, str(tmp_path)))

    packed = set(list_members(members))
    assert packed >= {
        f"data/0/{kind}/{name}" for kind in DATABASE_PATTERNS for name in ("appendonlydir", "photo")
    }
    assert findings["appendonlydir"] == findings["LMDB/data.mdb"] == "database"
    assert not [name for name in packed if ".aof" in name or ".mdb" in name]


def test_no_database_is_locked_while_the_output_may_block(tmp_path: Path) -> None:
    databases = [tmp_path / f"{number}.db" for number in range(3)]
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

    request: dict[str, Any] = {"is_live": True, "scratch": None, "reserve": 0, "journal_suffixes": []}
    request |= {"database_patterns": {}, "database_suffixes": []}
    reading, writing = os.pipe()
    with FullPipe(reading) as pipe, open(writing, "wb"):
        output = Output(pipe)
        Packer(request, [Root(0, str(tmp_path))], output).pack()
        output.flush()
    assert sent.count(b"SQLite format 3") == len(databases)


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
