"""Writes the lines of the main log and the access log from a background thread, so that slow output delays
neither requests nor process exit.
"""

import os
import select
import stat
from collections.abc import Callable
from concurrent.futures import Executor, Future
from enum import StrEnum
from queue import SimpleQueue
from threading import Thread
from typing import Any


class DropCause(StrEnum):
    """Why log lines were dropped. The values appear in the log: never change or reuse one."""

    BUFFER_FULL = "buffer_full"
    READER_STALLED = "reader_stalled"
    WRITE_FAILED = "write_failed"


class LineWriter:
    """Writes lines to a file descriptor. If the output ends in an incomplete line, for example because the
    disk was full, the next write begins with a newline.
    """

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self.is_regular = stat.S_ISREG(os.fstat(fd).st_mode)
        self._poller = select.poll()
        self._poller.register(fd, select.POLLOUT)
        self._has_partial_line = self.is_regular and _ends_with_partial_line(fd)
        self.unwritten = b""
        """The data that the last call of `write` failed to write."""

    def write(self, lines: bytes, get_timeout: Callable[[], float] | None = None) -> None:
        """Write newline-terminated lines, blocking until all of them are written.

        Args:
            get_timeout: Returns how many seconds to wait for a slow reader. If None, there is no timeout.

        Raises:
            OSError: The write failed or timed out. The remaining data is in `unwritten`.
        """
        self.unwritten = b"\n" + lines if self._has_partial_line else lines
        while self.unwritten:
            # Poll first, because another process may have made the descriptor non-blocking.
            if not self._poller.poll(None if get_timeout is None else max(0.0, get_timeout()) * 1000):
                raise TimeoutError("the reader is not consuming the output")
            chunk = self.unwritten if self.is_regular else _cut_for_pipe(self.unwritten)
            size = os.write(self.fd, chunk)
            self._has_partial_line = not chunk.endswith(b"\n", 0, size)
            self.unwritten = self.unwritten[size:]


def _cut_for_pipe(lines: bytes) -> bytes:
    """Return as much as a writable pipe accepts without blocking (POSIX, poll and write). The part ends with
    a whole line if it can, because another process may write next.
    """
    end = lines.rfind(b"\n", 0, select.PIPE_BUF) + 1
    return lines[: end or select.PIPE_BUF]


def _ends_with_partial_line(fd: int) -> bool:
    """Return whether the last byte of a regular file is not a newline. Return False if the file is empty or
    unreadable.
    """
    try:
        with open(f"/dev/fd/{fd}", "rb") as file:
            file.seek(-1, os.SEEK_END)
            return file.read() != b"\n"
    except OSError:  # The file is empty or write-only.
        return False


class WriterThread(Executor):
    """A single-threaded executor. It uses a daemon thread, so that a hung write cannot block process exit."""

    def __init__(self, name: str) -> None:
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._thread = Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Queue a function to run in the writer thread. The returned future cannot be cancelled, because
        cancelling would lose log lines.
        """
        future: Future[Any] = Future()
        future.set_running_or_notify_cancel()

        def call() -> None:
            try:
                future.set_result(function(*args, **kwargs))
            except BaseException as error:
                future.set_exception(error)

        self._calls.put(call)
        return future

    def stop(self, timeout: float = 0) -> None:
        """Stop the thread once it has run the queued functions, including the functions that those submit in
        turn.

        Args:
            timeout: Maximum seconds to wait for the thread to exit.
        """
        self.submit(self._calls.put, None)
        self._thread.join(timeout)

    def _run(self) -> None:
        while (call := self._calls.get()) is not None:
            call()
