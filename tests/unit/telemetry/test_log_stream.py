"""The log stream drops lines while standard error is blocked, and then recovers."""

import os
import re
import resource
import sys
from collections.abc import Iterator
from io import FileIO
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.telemetry import log_stream
from loadbalancer.telemetry.line_writer import DropCause
from loadbalancer.telemetry.log_stream import MAX_BUFFERED_BYTES, LogStream
from tests.support.harness import eventually

LINE = "x" * 9_999 + "\n"
"""A line that is longer than an atomic pipe write."""


@pytest.fixture
def told(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, DropCause, str]]:
    """Collect the reported numbers of dropped lines, and the reasons."""
    collected: list[tuple[int, DropCause, str]] = []

    class Log:
        def error(self, event: str, code: LogCode, lines: int, reason: str, reason_code: DropCause) -> None:
            collected.append((lines, reason_code, reason))

    monkeypatch.setattr(log_stream, "log", Log())
    return collected


@pytest.fixture
def pipe(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[LogStream, FileIO]]:
    """Yield a log stream that writes to a pipe, and the pipe's read end."""
    reading, writing = os.pipe()
    with os.fdopen(writing, "w") as stderr, FileIO(reading) as reader:
        monkeypatch.setattr(sys, "stderr", stderr)
        yield (stream := LogStream()), reader
        reader.close()
        stream.close()


def test_blocked_reader_drops_and_reports_lines(
    pipe: tuple[LogStream, FileIO], told: list[tuple[int, DropCause, str]]
) -> None:
    stream, reader = pipe
    written = MAX_BUFFERED_BYTES // len(LINE) + 50
    for _ in range(written):
        stream.write(LINE)
    received = b""
    while received.count(b"\n") + sum(lines for lines, _, _ in told) < written:
        received += reader.read(1 << 20)
    assert received == LINE.encode() * received.count(b"\n"), "only whole lines"
    assert {cause for _, cause, _ in told} == {DropCause.BUFFER_FULL}
    assert received.count(b"\n") + sum(lines for lines, _, _ in told) == written


@pytest.mark.slow
def test_drop_report_is_never_dropped(
    pipe: tuple[LogStream, FileIO], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The report is longer than the line whose removal freed space for it."""
    stream, reader = pipe

    class Log:
        def error(self, _: str, lines: int, **__: str) -> None:
            stream.write(f"lost {lines:100}\n")

    monkeypatch.setattr(log_stream, "log", Log())
    monkeypatch.setattr(log_stream, "MAX_BUFFERED_BYTES", 100_000)
    written = 20_000
    for _ in range(written):
        stream.write("any line\n")
    received = b""
    while received.count(b"any line\n") + sum(map(int, re.findall(rb"lost +(\d+)\n", received))) < written:
        received += reader.read(1 << 20)
    assert received.count(b"any line\n") < written
    assert received.count(b"lost") == 1


def test_closed_reader_raises_no_error(pipe: tuple[LogStream, FileIO]) -> None:
    stream, reader = pipe
    reader.close()
    for _ in range(3):
        stream.write(LINE)
    stream.close()


def test_recovers_after_partial_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, told: list[tuple[int, DropCause, str]]
) -> None:
    """A file size limit truncates a write, as a full disk does."""
    path = tmp_path / "log"
    monkeypatch.setattr(sys, "stderr", stderr := path.open("a"))
    stream = LogStream()
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    try:
        resource.setrlimit(resource.RLIMIT_FSIZE, (15, before[1]))
        stream.write("the first\n")
        stream.write("the second\n")
        eventually(lambda: stream._dropped == 1, "the disk is full")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    stream.write("the third\n")
    stream.close()
    stderr.close()
    assert path.read_text().splitlines() == ["the first", "the s", "the third"]
    assert told == [(1, DropCause.WRITE_FAILED, "File too large")]


def test_reports_dropped_lines_on_close(
    monkeypatch: pytest.MonkeyPatch, told: list[tuple[int, DropCause, str]]
) -> None:
    with Path("/dev/full").open("w") as full:
        monkeypatch.setattr(sys, "stderr", full)
        stream = LogStream()
        for _ in range(3):
            stream.write("any line\n")
        stream.close()
    assert told == [(3, DropCause.WRITE_FAILED, "No space left on device")]


def test_batch_loses_only_the_lines_that_do_not_fit(pipe, told, monkeypatch) -> None:
    stream, reader = pipe
    monkeypatch.setattr(log_stream, "MAX_BUFFERED_BYTES", 12)
    stream.write("line\n" * 5)

    assert reader.read(100) == b"line\n" * 2
    stream.close()
    assert [lines for lines, _, _ in told] == [3]
