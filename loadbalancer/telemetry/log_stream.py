"""Log output to standard error that never blocks or raises.

A full disk or a closed or stalled reader must not stop the load balancer, so a thread writes the lines.
"""

import os
import sys
import threading
from functools import cache

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.telemetry.line_writer import DropCause, LineWriter, WriterThread

MAX_BUFFERED_BYTES = 1 << 20

CLOSE_TIMEOUT_SECONDS = 2.0
"""How long the exiting process waits for queued log lines to be written."""

log = structlog.get_logger(__name__)


class LogStream:
    """A file-like object that writes log lines to standard error from a background thread, in order. It drops
    lines that it cannot buffer or write, and later logs their number.
    """

    def __init__(self) -> None:
        is_closed = sys.stderr is None
        self._file = LineWriter(os.open(os.devnull, os.O_WRONLY) if is_closed else sys.stderr.fileno())
        self._encoding = "utf-8" if is_closed else sys.stderr.encoding
        self.is_terminal = not is_closed and sys.stderr.isatty()
        self._lock = threading.RLock()  # Reentrant, because a finalizer may log at any time.
        self._buffered_bytes = 0
        self._dropped = 0
        """Dropped lines that have not been reported yet."""
        self._cause = DropCause.BUFFER_FULL
        self._drop_reason = ""
        """Why the most recent line was dropped."""
        self._thread = WriterThread("log")

    def write(self, text: str) -> None:
        """Queue complete lines for writing, and drop those that do not fit into the buffer."""
        data = text.encode(self._encoding, "backslashreplace")
        with self._lock:
            room = MAX_BUFFERED_BYTES - self._buffered_bytes
            if len(data) > room:
                end = data.rfind(b"\n", 0, room) + 1
                self._dropped += data.count(b"\n", end)
                self._drop_reason = "the reader is not consuming the output"
                self._cause = DropCause.BUFFER_FULL
                data = data[:end]
            self._buffered_bytes += len(data)

        if data:
            self._thread.submit(self._write, data)

    def flush(self) -> None:
        """Do nothing, because logging must not block."""

    def close(self) -> None:
        """Wait up to `CLOSE_TIMEOUT_SECONDS` for the queued lines to be written. The stream must not be used
        afterwards.
        """
        self._thread.submit(self._report_dropped)
        self._thread.stop(CLOSE_TIMEOUT_SECONDS)

    # Methods that run in the writer thread

    def _write(self, data: bytes) -> None:
        failure = ""
        try:
            self._file.write(data)
        except OSError as error:
            failure = error.strerror or str(error)
        with self._lock:
            self._buffered_bytes -= len(data)
            if failure:
                self._dropped += data[-len(self._file.unwritten) :].count(b"\n")
                self._drop_reason = failure
                self._cause = DropCause.WRITE_FAILED
                return
            if self._buffered_bytes > MAX_BUFFERED_BYTES // 2:
                return  # Wait for buffer space, or the report would be dropped too.
        self._report_dropped()

    def _report_dropped(self) -> None:
        """Log the number of lines dropped since the last report, if any."""
        with self._lock:
            dropped, self._dropped = self._dropped, 0
        if dropped:  # Logged as an error, so that no `--log-level` hides it.
            log.error(
                "log lines dropped",
                code=LogCode.LOG_LINES_DROPPED,
                lines=dropped,
                reason=self._drop_reason,
                reason_code=self._cause,
            )


@cache
def get_stderr_stream() -> LogStream:
    """Return the process-wide log stream."""
    return LogStream()
