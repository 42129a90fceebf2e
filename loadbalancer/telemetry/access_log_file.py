"""Buffers access log lines and writes them to a file or standard output ten times a second.

A thread does the writing, so requests never wait for a slow disk or pipe reader. If lines arrive faster than
they can be written, the newest are dropped and their number is reported in the main log.

Several proxy processes can share the file. Each writes complete lines, which the kernel appends atomically:
any number of bytes for a file, and up to `PIPE_BUF` for a pipe (POSIX, write).
"""

import asyncio
import errno
import math
import os
import select
import sys
from collections.abc import Callable, Iterator
from itertools import chain

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.telemetry.line_writer import DropCause, LineWriter, WriterThread
from loadbalancer.util.clock_and_random import precise_time

FLUSH_INTERVAL_SECONDS = 0.1

MAX_BUFFERED_CHARS = 64 << 20
"""Maximum size of the buffer of unwritten access log lines. It is enough for more than 100,000 lines."""

WRITE_BATCH_CHARS = 64 << 10
"""The target size of one write. For larger writes, allocating the memory costs more than an additional system
call would.
"""

WRITE_TIMEOUT_SECONDS = 2.0
"""How long to wait for a full pipe to accept data before access log lines are dropped. The final flush at
shutdown has the same limit.
"""

CLOSE_TIMEOUT_SECONDS = 2 * WRITE_TIMEOUT_SECONDS
"""How long `close` waits for the writer thread, which may be blocked in a write."""

REPORT_INTERVAL_SECONDS = 10.0
"""Minimum interval between the error messages that report dropped access log lines."""

STANDARD_OUTPUT = "-"

log = structlog.get_logger(__name__)


class AccessLogFile:
    """Buffered, non-blocking output for the access log.

    Args:
        path: The file to append to, which is created if necessary, or `-` for standard output.

    Raises:
        OSError: The file cannot be opened.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._file = LineWriter(_open(path))

        self._lines: list[str] = []
        self._buffered_chars = 0

        self._overflow_count = 0
        """Lines dropped because the buffer was full."""
        self._failed_count = 0
        """Lines that the writer thread failed to write."""
        self._cause = DropCause.BUFFER_FULL
        self._drop_reason = ""
        """The reason for the most recent write failure."""
        self._reported_count = 0
        """Dropped lines that have already been reported in the main log."""
        self._reported_at = -REPORT_INTERVAL_SECONDS

        self._should_reopen = False
        self._close_deadline = math.inf
        """The time after which the writer thread stops waiting for a full pipe. It is infinite until `close`
        is called.
        """
        self._thread = WriterThread("access log")

    def add(self, lines: str) -> None:
        """Buffer newline-terminated lines for the next flush, or drop them if the buffer is full."""
        if self._buffered_chars < MAX_BUFFERED_CHARS:
            self._buffered_chars += len(lines)
            self._lines.append(lines)
        else:
            self._overflow_count += lines.count("\n")

    def reopen(self) -> None:
        """Make the next flush reopen the log file after writing the buffered lines. This supports log
        rotation.
        """
        self._should_reopen = self._path != STANDARD_OUTPUT

    async def run(self, before_flush: Callable[[], None]) -> None:
        """Flush the buffered lines every `FLUSH_INTERVAL_SECONDS` until cancelled. It is safe to call this
        again after a failure.

        Args:
            before_flush: Called before each flush, so that `AccessLog` can add the lines that it has not
                formatted yet.
        """
        while True:
            await asyncio.sleep(FLUSH_INTERVAL_SECONDS)
            before_flush()
            await self.flush()

    async def flush(self) -> None:
        """Write all buffered lines."""
        if self._lines or self._should_reopen:
            lines, self._lines = self._lines, []
            should_reopen, self._should_reopen = self._should_reopen, False
            self._buffered_chars = 0
            await asyncio.get_running_loop().run_in_executor(self._thread, self._write, lines, should_reopen)
        if precise_time() - self._reported_at >= REPORT_INTERVAL_SECONDS:
            self._report_dropped()

    async def close(self) -> None:
        """Flush the remaining lines and close the file."""
        self._close_deadline = precise_time() + WRITE_TIMEOUT_SECONDS
        try:
            async with asyncio.timeout(CLOSE_TIMEOUT_SECONDS):
                await self.flush()
                # The thread may still be writing the lines of a cancelled flush.
                await asyncio.get_running_loop().run_in_executor(self._thread, self._close)
        except TimeoutError:
            log.error(
                "the last access log lines may be lost",
                code=LogCode.ACCESS_LOG_FLUSH_FAILED,
                reason="writing to the file timed out",
            )
        self._report_dropped()
        self._thread.stop()

    def _report_dropped(self) -> None:
        """Log the number of lines dropped since the last report, if any."""
        dropped = self._overflow_count + self._failed_count - self._reported_count
        if dropped:
            log.error(
                "access log lines dropped",
                code=LogCode.ACCESS_LOG_LINES_DROPPED,
                lines=dropped,
                reason=self._drop_reason or "lines arrive faster than they can be written",
                reason_code=self._cause,
            )
            self._reported_count += dropped
            self._reported_at = precise_time()
            self._cause, self._drop_reason = DropCause.BUFFER_FULL, ""

    # Methods that run in the writer thread

    def _write(self, lines: list[str], should_reopen: bool) -> None:
        """Write the lines, and count those that cannot be written. Then reopen the file if requested, so that
        these lines still go to the old file.
        """
        reason = ""
        batches = _join_batches(lines)
        for data in batches if self._file.is_regular else chain.from_iterable(map(_split_for_pipe, batches)):
            if not reason:
                try:
                    self._file.write(
                        data, lambda: min(WRITE_TIMEOUT_SECONDS, self._close_deadline - precise_time())
                    )
                    continue
                except OSError as error:
                    reason = error.strerror or str(error)
                    is_stalled = isinstance(error, TimeoutError)
                    self._cause = DropCause.READER_STALLED if is_stalled else DropCause.WRITE_FAILED
                    # The write may have been partial. The next one completes a line that lacks only its
                    # newline.
                    data = self._file.unwritten.removeprefix(b"\n")

            self._failed_count += data.count(b"\n")
            self._drop_reason = reason

        if should_reopen:
            try:
                fd = _open(self._path)
            except OSError as error:
                log.error(
                    "failed to reopen access log",
                    code=LogCode.ACCESS_LOG_REOPEN_FAILED,
                    path=self._path,
                    reason=error.strerror,
                )
            else:
                os.close(self._file.fd)
                self._file = LineWriter(fd)

    def _close(self) -> None:
        if self._path != STANDARD_OUTPUT:
            os.close(self._file.fd)


def _open(path: str) -> int:
    if path == STANDARD_OUTPUT:
        if sys.stdout is None:
            raise OSError(errno.EBADF, "standard output is closed")
        return sys.stdout.fileno()
    return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o640)


def _join_batches(lines: list[str]) -> Iterator[bytes]:
    """Join lines into batches of about `WRITE_BATCH_CHARS` characters."""
    start = size = 0
    for end, text in enumerate(lines, 1):
        size += len(text)
        if size >= WRITE_BATCH_CHARS or end == len(lines):
            yield "".join(lines[start:end]).encode()
            start, size = end, 0


def _split_for_pipe(data: bytes) -> Iterator[bytes]:
    """Split data at line ends into chunks of at most `PIPE_BUF` bytes, which a pipe writes atomically. A line
    that exceeds this size becomes a chunk of its own.
    """
    start = 0
    while start < len(data):
        end = data.rfind(b"\n", start, start + select.PIPE_BUF) + 1 or data.find(b"\n", start) + 1
        yield data[start:end]
        start = end
