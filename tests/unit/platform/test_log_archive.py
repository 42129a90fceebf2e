"""The stored output of a service, on a real file."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from loadbalancer.errors import BadRequestError
from loadbalancer.fleet.model.options import PoolOptions
from loadbalancer.fleet.model.output_feed import TimedLine
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.platform.endpoints.logs import parse_since
from loadbalancer.platform.logs import archive as archive_module
from loadbalancer.platform.logs.archive import LogArchive
from loadbalancer.platform.logs.chunks import Chunk, OutputFilter, OutputKind, OutputOrigin
from loadbalancer.platform.logs.database import FILE_NAME, JOURNAL_RESERVE_BYTES, LogDatabase
from loadbalancer.platform.logs.reader import ReplicaLogReader
from tests.support.fleet.fakes import FakeEventRecorder, make_snapshot
from tests.support.messages import find_numbers

LIMIT = JOURNAL_RESERVE_BYTES + 2 * 2**20


def make_chunk(
    *texts: str, time: int = 1, process: str = "web", version: int = 1, kind: OutputKind = OutputKind.REGULAR
) -> Chunk:
    origin = OutputOrigin(f"{process}-1", process, version, f"{process}{version}")
    return Chunk(origin, [TimedLine(time + index, text) for index, text in enumerate(texts)], kind)


@asynccontextmanager
async def open_archive(folder: Path, limit: int = LIMIT) -> AsyncIterator[LogArchive]:
    archive = LogArchive(folder, lambda: limit)
    try:
        yield archive
    finally:
        await archive.close()


async def read(archive: LogArchive, tail: int | None = None, **fields: Any) -> list[str]:
    snapshot, selection = await archive.take_snapshot(), OutputFilter(**fields)
    if tail is None:
        chunks = [chunk async for page in archive.read_all(snapshot, selection) for chunk in page]
    else:
        chunks = await archive.read_tail(snapshot, selection, tail)
    return [line.text for chunk in chunks for line in chunk.lines]


def measure(folder: Path) -> int:
    return sum(file.stat().st_size for file in folder.iterdir())


@pytest.mark.parametrize("is_stored", [False, True])
async def test_filters_work_alike_in_memory_and_on_disk(tmp_path: Path, is_stored: bool) -> None:
    chunks = [
        make_chunk("a", "", "é\0\r", time=10),
        make_chunk("beat", time=15, kind=OutputKind.HEARTBEAT),
        make_chunk("w", time=20, process="worker"),
        make_chunk("secret", time=25, process="run", kind=OutputKind.PRIVATE),
        make_chunk("b", "c", time=30, version=2),
    ]
    async with open_archive(tmp_path) as writer:
        for chunk in chunks if is_stored else ():
            writer.append(chunk)
    async with open_archive(tmp_path, 0) as archive:
        for chunk in () if is_stored else chunks:
            archive.append(chunk)
        assert await read(archive) == ["a", "", "é\0\r", "w", "b", "c"]
        assert await read(archive, 3, hostname="web-1") == ["é\0\r", "b", "c"]
        assert await read(archive, 0) == []
        assert await read(archive, since=12, version=1) == ["é\0\r", "w"]
        assert await read(archive, process="worker") == ["w"]
        assert await read(archive, 9, excluded_hostnames=frozenset({"web-1"})) == ["w"]
        assert await read(archive, kinds=(OutputKind.HEARTBEAT,)) == ["beat"]
    assert (tmp_path / FILE_NAME).exists() is is_stored


async def test_reader_sees_each_line_once_while_it_is_written(tmp_path: Path) -> None:
    expected: list[str] = []
    async with open_archive(tmp_path) as archive:
        for number in range(12):
            lines = [f"{number}.{index}".ljust(100) for index in range(700)]
            archive.append(make_chunk(*lines))
            expected += lines
            assert await read(archive) == expected


async def test_two_load_balancers_write_at_once(tmp_path: Path) -> None:
    async with open_archive(tmp_path) as old, open_archive(tmp_path) as new:
        for number in range(50):
            for process, archive in (("old", old), ("new", new)):
                archive.append(make_chunk(str(number), process=process))
                archive.save_job(process, str(number))  # This starts a write at once.
            await asyncio.gather(old.take_snapshot(), new.take_snapshot())
    async with open_archive(tmp_path) as archive:
        for process in ("old", "new"):
            assert await read(archive, process=process) == [*map(str, range(50))]
        assert await archive.read_jobs() == ["49", "49"]


@pytest.mark.slow
def test_flood_evicts_only_its_own_output_and_stays_within_the_limit(tmp_path: Path) -> None:
    folder = tmp_path / "logs"
    database = LogDatabase(folder)
    database.write([make_chunk("last night", process="worker")], {}, LIMIT)
    for limit in (2 * LIMIT, LIMIT):
        for number in range(50):
            database.write([make_chunk(*["x" * 1000] * 250, time=number * 1000)], {}, limit)
            assert measure(folder) <= limit
    assert {file.stat().st_mode & 0o77 for file in (folder, *folder.iterdir())} == {0}
    last_id = database.read_last_id()
    assert database.read_tail(OutputFilter(process="worker"), 1, last_id)[0].lines[0].text == "last night"
    assert database.read_eviction_time("worker") == 0
    oldest = database.read_page(OutputFilter(process="web"), 0, last_id)[0][0]
    assert 0 < database.read_eviction_time(None) < oldest.lines[0].time
    database.delete()
    assert not folder.exists()


async def test_full_disk_keeps_the_newest_output_and_marks_the_gap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    failed = asyncio.Event()
    loop = asyncio.get_running_loop()

    def fail(*_: object) -> None:
        loop.call_soon_threadsafe(failed.set)
        raise OSError("database or disk is full")

    monkeypatch.setattr(archive_module, "MAX_UNWRITTEN_BYTES", 2 * make_chunk("0").size)
    with capture_logs() as records:
        async with open_archive(tmp_path) as archive:
            with monkeypatch.context() as disk:
                disk.setattr(LogDatabase, "write", fail)
                archive.append(make_chunk("first"))
                await failed.wait()
                for number in range(7):
                    archive.append(make_chunk(str(number)))
                first, gap, *rest = shown = await read(archive)
    assert (first, find_numbers(gap), rest) == ("first", [5], ["5", "6"])
    assert [record["code"] for record in records] == [LogCode.LOG_STORE_FAILED]
    async with open_archive(tmp_path) as archive:
        assert await read(archive) == shown


async def test_python_without_sqlite_keeps_the_output_in_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "sqlite3", None)
    with capture_logs() as records:
        async with open_archive(tmp_path) as archive:
            archive.append(make_chunk("a"))
            assert await read(archive) == ["a"]
    assert [record["code"] for record in records] == [LogCode.LOG_STORE_FAILED]


async def test_damaged_file_is_reported_and_set_aside(tmp_path: Path) -> None:
    (tmp_path / FILE_NAME).write_bytes(b"not a database" * 100)
    async with open_archive(tmp_path) as archive:
        assert FILE_NAME in (await archive.take_snapshot()).problem
        archive.append(make_chunk("new"))
    async with open_archive(tmp_path) as archive:
        assert await read(archive) == ["new"]
    assert (tmp_path / FILE_NAME).with_suffix(".damaged").exists()


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("1h30m", 94_600),
        ("0.5d", 56_800),
        ("999999999d", 0),
        ("1970-01-02", 86_400),
        ("1970-01-01T02:00:00.250+01:00", 3600.25),
    ],
)
def test_since(text: str, seconds: float) -> None:
    assert parse_since(text, 100_000) == seconds * 10**9


@pytest.mark.parametrize("text", ["", "10", "-1h", "1h x", "yesterday", "2026-13-01"])
def test_invalid_since(text: str) -> None:
    with pytest.raises(BadRequestError, match=repr(text)):
        parse_since(text, 0)


async def test_commands_of_deployments_are_told_apart(tmp_path: Path) -> None:
    async with open_archive(tmp_path) as archive:
        for version in (7, 8):
            archive.append(make_chunk(f"migrated {version}", process="release", version=version))
        reader = ReplicaLogReader(ReplicaSet(FakeEventRecorder(), PoolOptions(make_snapshot)), archive)

        async def show(selection: OutputFilter) -> list[str]:
            return [line.partition(" | ")[2] async for lines in reader.read(selection, 100) for line in lines]

        heading, line = await show(OutputFilter())
        assert "8, 1970-01-01T00:00:00" in heading
        assert line == "migrated 8"
        assert (await show(OutputFilter(process="release")))[1::2] == ["migrated 7", "migrated 8"]
