"""Log files handle rotation, pipes and blocked readers without blocking the proxy."""

import asyncio
import os
import resource
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from loadbalancer.telemetry import access_log_file
from loadbalancer.telemetry.access_log_file import AccessLogFile
from loadbalancer.telemetry.line_writer import DropCause, LineWriter
from tests.support.harness import WAIT_TIMEOUT


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend the timeout, so that a busy machine does not cause dropped lines."""
    monkeypatch.setattr(access_log_file, "WRITE_TIMEOUT_SECONDS", WAIT_TIMEOUT)
    monkeypatch.setattr(access_log_file, "CLOSE_TIMEOUT_SECONDS", 2 * WAIT_TIMEOUT)


async def test_reopens_after_rotation(tmp_path: Path) -> None:
    path, old = tmp_path / "access.log", tmp_path / "access.log.1"
    path.write_text("earlier\n")
    file = AccessLogFile(str(path))
    file.add("first\n")
    path.rename(old)
    file.reopen()
    await file.flush()
    file.add("second\n")
    await file.close()
    assert old.read_text() == "earlier\nfirst\n"
    assert path.read_text() == "second\n"


async def test_rotation_during_write_keeps_lines_in_old_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, old = tmp_path / "access.log", tmp_path / "access.log.1"
    file = AccessLogFile(str(path))
    write = LineWriter.write

    def rotate_meanwhile(self: LineWriter, data: bytes, patience: Callable[[], float]) -> None:
        write(self, data, patience)
        if not old.exists():
            file.add("second\n")
            path.rename(old)
            file.reopen()

    monkeypatch.setattr(LineWriter, "write", rotate_meanwhile)
    file.add("first\n")
    await file.flush()
    await file.close()
    assert old.read_text() == "first\nsecond\n"
    assert path.read_text() == ""


@pytest.mark.parametrize(
    ("lines", "room", "kept", "lost"),
    [
        ("the first\n", 5, "the f\n", 1),
        ("one\ntwo\nthree\n", 5, "one\nt\n", 2),
        ("one\ntwo\nthree\n", 4, "one\n", 2),
        ("one\ntwo\nthree\n", 7, "one\ntwo\n", 1),
    ],
)
async def test_recovers_after_partial_write(
    tmp_path: Path, lines: str, room: int, kept: str, lost: int
) -> None:
    """A file size limit truncates a write, as a full disk does."""
    path = tmp_path / "access.log"
    file = AccessLogFile(str(path))
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    try:
        resource.setrlimit(resource.RLIMIT_FSIZE, (room, before[1]))
        file.add(lines)
        with capture_logs() as records:
            await file.flush()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    file.add("the second\n")
    await file.close()
    assert path.read_text() == f"{kept}the second\n"
    assert [(record["lines"], record["reason"]) for record in records] == [(lost, "File too large")]


async def test_terminates_partial_line_of_earlier_run(tmp_path: Path) -> None:
    path = tmp_path / "access.log"
    path.write_text("half a li")
    file = AccessLogFile(str(path))
    file.add("first\n")
    await file.flush()
    file.add("second\n")
    await file.close()
    assert path.read_text() == "half a li\nfirst\nsecond\n"


async def test_failed_reopen_keeps_old_file(tmp_path: Path) -> None:
    folder = tmp_path / "logs"
    folder.mkdir()
    file = AccessLogFile(str(folder / "access.log"))
    moved = folder.rename(tmp_path / "moved")
    file.reopen()
    with capture_logs() as records:
        await file.flush()
    assert [record.get("code") for record in records] == [LogCode.ACCESS_LOG_REOPEN_FAILED]
    file.add("goes on\n")
    await file.close()
    assert (moved / "access.log").read_text() == "goes on\n"


async def test_open_failure_raises(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        AccessLogFile(str(tmp_path / "missing" / "access.log"))


async def test_pipe_gets_complete_lines(tmp_path: Path) -> None:
    path = tmp_path / "pipe"
    os.mkfifo(path)
    got: list[bytes] = []
    reader = threading.Thread(target=lambda: got.append(path.read_bytes()))
    reader.start()
    file = AccessLogFile(str(path))
    lines = [f"{number} {'x' * (number % 6000)}\n" for number in range(0, 60_000, 7)]
    for line in lines:
        file.add(line)
    await file.flush()
    await file.close()
    await asyncio.to_thread(reader.join)
    assert got == ["".join(lines).encode()]


@pytest.mark.parametrize(("length", "number"), [(30, 50_000), (300_000, 10)])
async def test_blocked_pipe_drops_and_reports_lines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, length: int, number: int
) -> None:
    monkeypatch.setattr(access_log_file, "WRITE_TIMEOUT_SECONDS", 0.05)
    monkeypatch.setattr(access_log_file, "MAX_BUFFERED_CHARS", 1 << 20)
    path = tmp_path / "pipe"
    os.mkfifo(path)
    reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    file = AccessLogFile(str(path))
    for _ in range(number):
        file.add("x" * length + "\n")
    with capture_logs() as records:
        await file.flush()
        file.add("the last\n")
        cancelled = asyncio.create_task(file.flush())
        await asyncio.sleep(0)
        cancelled.cancel()
        await file.close()  # Closing reports the remaining drops at once.
    assert [record["code"] for record in records] == [LogCode.ACCESS_LOG_LINES_DROPPED] * 2
    assert [record["reason_code"] for record in records] == [DropCause.READER_STALLED] * 2
    held = os.read(reader, 1 << 20)
    assert [record["lines"] for record in records] == [number - held.count(b"\n"), 1]
    os.close(reader)


async def test_close_times_out_on_hung_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(access_log_file, "CLOSE_TIMEOUT_SECONDS", 0.05)
    mended = threading.Event()
    monkeypatch.setattr(LineWriter, "write", lambda *_: mended.wait())
    file = AccessLogFile(str(tmp_path / "access.log"))
    file.add("first\n")
    with capture_logs() as records:
        await file.close()
    mended.set()
    assert [record["code"] for record in records] == [LogCode.ACCESS_LOG_FLUSH_FAILED]
