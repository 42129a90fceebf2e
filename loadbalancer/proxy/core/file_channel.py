"""Reads a static file for a request, in the role of an upstream, so that the same backpressure and timeouts
apply.

A client with plain HTTP/1.1 gets the file through `sendfile`; any other gets one block at a time. A download
holds no file descriptor for the file between two reads.

All disk access happens in threads. A round trip to a thread costs more than sending a block, however, so the
event loop itself reads those parts of a large file that are in the page cache.
"""

import asyncio
import errno
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import LoadBalancerError
from loadbalancer.net.fd_limit import peek_next_fd
from loadbalancer.net.listeners import MAX_UNSENT_BYTES
from loadbalancer.proxy.core.session import DownstreamSession
from loadbalancer.proxy.message.raw_head import Header
from loadbalancer.proxy.message.request import ProxyRequest
from loadbalancer.proxy.message.response import ResponseChunk
from loadbalancer.proxy.static.content_cache import MAX_CACHED_FILE_BYTES
from loadbalancer.proxy.static.open_files import OpenFiles
from loadbalancer.proxy.static.site_loader import disk_threads
from loadbalancer.proxy.transport.unsent_limit import UnsentLimit
from loadbalancer.proxy.upstream.channel import HandlerRunner, UpstreamChannel

BLOCK_BYTES = MAX_CACHED_FILE_BYTES
"""The size of one read. A file that can be cached is read in one piece."""

FIRST_BLOCK_BYTES = 4096
"""The size of the first read of a larger file, which shows that the file is readable before the head is sent.
"""

MAX_SENDFILE_BYTES = 16 << 20
"""The most that one download sends before it gives its thread to the next."""

CACHE_CHECK_BYTES = 2 << 20
"""The size of the range that is looked up in the page cache at once. It is also the most that one download
sends in an event loop iteration.
"""

CACHE_CHECK_SECONDS = 0.02
"""How long the result of that lookup is trusted. The kernel may evict pages while a client is not reading."""

RAISE_LIMIT_AFTER_BYTES = 2 * MAX_UNSENT_BYTES
"""After this many bytes, the client is probably reading, and the kernel may queue more for it."""

TAIL_BYTES = 16 * 1024
"""The last bytes of a download are sent only once the queue is back below `MAX_UNSENT_BYTES`. A response must
not count as complete while megabytes of it are still queued.
"""

_SENDFILE_UNSUPPORTED = frozenset({errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP})
"""The errors of a file system that cannot use `sendfile`, but can still be read."""

_open_files = OpenFiles()


class FileChannel(UpstreamChannel):
    """Delivers `length` bytes of a file, starting at `offset`, to a session's request handler."""

    def __init__(self, session: DownstreamSession, path: str, offset: int, length: int) -> None:
        super().__init__("the disk")
        self.may_bypass_handler = False
        """Whether the remaining bytes may be written straight to the socket. The handler then receives
        only the end of the body. It sets this once it has sent the head, unless it has to transform the body.
        """
        self.bypassed_bytes = 0

        self._session = session
        self._path, self._offset, self._remaining = path, offset, length
        self._loop = asyncio.get_running_loop()

        self._socket = -1
        """A duplicate of the client's socket for `sendfile`, or -1. The original may be closed, and its
        number reused, while a thread is sending.
        """
        self._supports_sendfile = True
        self._unsent_limit: UnsentLimit
        """Exists while `_socket` is open."""

        self._may_read_on_loop = length > BLOCK_BYTES
        """False after the first miss in the page cache. Later hits would be pages that the kernel has read
        ahead, and reading those starts more disk access.
        """
        self._cached_end, self._checked_at = 0, 0.0
        """The end of the range that was last found in the page cache, and the time of that lookup."""

        self._is_reading = self._is_paused = self._is_closed = False

    @property
    def is_closing(self) -> bool:
        return self._is_closed

    def send_request(
        self, driver: HandlerRunner, request: ProxyRequest, body: bytes, trailers: list[Header] | None
    ) -> None:
        size = self._remaining if self._remaining <= BLOCK_BYTES else FIRST_BLOCK_BYTES
        self._read(size)

    def send_body(self, body: bytes, trailers: list[Header] | None) -> None:
        """Discard the request body."""

    def set_read_paused(self, paused: bool) -> None:
        self._is_paused = paused
        if not paused:
            self._loop.call_soon(self._continue)

    def finish(self, is_request_complete: bool) -> None:
        self.abort()

    def abort(self) -> None:
        self._is_closed = True
        if not self._is_reading:
            self._close_socket()

    def release(self) -> None:
        self.abort()

    def fail_pending(self) -> None:
        """Do nothing, because the request cannot move elsewhere."""

    def half_close(self) -> None:
        """Do nothing, because a file is never a tunnel."""

    def _continue(self) -> None:
        if self._is_reading or self._is_paused or self._is_closed:
            return
        if self._socket < 0 and self.may_bypass_handler and self._supports_sendfile:
            self._duplicate_socket()
        if self._socket < 0:
            self._read(min(self._remaining, BLOCK_BYTES))
        elif self._find_cached(1) >= 0:
            self._wait_for_socket(self._send_cached)
        else:
            self._unsent_limit.set_raised(False)
            self._run(self._on_sent, _send_block, min(self._remaining, MAX_SENDFILE_BYTES), self._socket)

    def _duplicate_socket(self) -> None:
        """Prepare for `sendfile`. Without a spare file descriptor, the file is read in blocks."""
        socket = self._session.get_raw_socket()
        if socket >= 0 and self._session.context.fd_budget.allows_optional(peek_next_fd()):
            with suppress(OSError):
                self._socket = os.dup(socket)
                self._unsent_limit = UnsentLimit(self._socket)

    def _close_socket(self) -> None:
        if self._socket >= 0:
            self._loop.remove_writer(self._socket)
            self._unsent_limit.set_raised(False)
            os.close(self._socket)
            self._socket = -1

    def _find_cached(self, size: int) -> int:
        """Return the file's descriptor if at least the next `size` bytes are in the page cache, or else -1.
        The descriptor is valid only in this event loop iteration.
        """
        file = _open_files.get(self._path) if self._may_read_on_loop else None
        if file is None:
            return -1
        now = self._loop.time()
        if self._offset + size > self._cached_end or now - self._checked_at > CACHE_CHECK_SECONDS:
            length = min(self._remaining, CACHE_CHECK_BYTES)
            self._may_read_on_loop = file.is_cached(self._offset, length)
            self._cached_end, self._checked_at = self._offset + length, now
        return file.descriptor if self._may_read_on_loop else -1

    def _read(self, size: int) -> None:
        if (descriptor := self._find_cached(size)) >= 0:
            with suppress(OSError):
                if len(block := os.pread(descriptor, size, self._offset)) == size:
                    self._is_reading = True  # Other connections get a turn before the next block.
                    self._loop.call_soon(self._on_done, self._on_read, block)
                    return
        self._run(self._on_read, _read_block, size)

    def _send_cached(self) -> None:
        """Send as much from the page cache as the writable socket accepts. After a miss or an error, a thread
        takes over. It meets the same error, and reports it.
        """
        count = 0
        if (descriptor := self._find_cached(1)) >= 0:
            size = self._cached_end - self._offset
            if self._unsent_limit.is_raised:
                size = min(size, self._remaining - TAIL_BYTES)
            try:
                count = os.sendfile(self._socket, descriptor, self._offset, size)
            except BlockingIOError:
                return
            except OSError:
                count = 0
            self._may_read_on_loop = count > 0
            self._unsent_limit.set_raised(
                self.bypassed_bytes + count > RAISE_LIMIT_AFTER_BYTES and self._remaining - count > TAIL_BYTES
            )
        if count in (0, self._remaining):
            self._stop_waiting()
        if count:
            self._count_sent(count)

    def _run(self, callback: Callable[[Any], None], function: Callable[..., object], *args: int) -> None:
        """Call `function(path, offset, *args)` in a thread, and pass its result to `callback`."""

        def work() -> None:
            try:
                result = function(self._path, self._offset, *args)
            except Exception as error:
                result = error
            with suppress(RuntimeError):  # The event loop has been closed.
                self._loop.call_soon_threadsafe(self._on_done, callback, result)

        self._is_reading = True
        disk_threads.submit(work)

    def _on_done(self, callback: Callable[[Any], None], result: object) -> None:
        self._is_reading = False
        if self._is_closed:
            self.abort()
        elif isinstance(result, ConnectionError | TimeoutError) and self._socket >= 0:
            self.abort()
            self._session.abort_request()
        elif isinstance(result, OSError) and result.errno in _SENDFILE_UNSUPPORTED and self._socket >= 0:
            self._supports_sendfile = False
            self._close_socket()
            self._continue()
        elif isinstance(result, OSError):
            message = f"cannot read the static file: {result.strerror}"
            self._session.fail(LoadBalancerError(message, code=ErrorCode.STORAGE_ERROR))
        elif isinstance(result, Exception):
            self._session.fail(result)
        else:
            callback(result)
            self._continue()

    def _on_read(self, block: bytes) -> None:
        self._offset += len(block)
        self._remaining -= len(block)
        self._session.resume(ResponseChunk(None, block, None if self._remaining else []))

    def _on_sent(self, count: int) -> None:
        is_socket_full = count < min(self._remaining, MAX_SENDFILE_BYTES)
        self._count_sent(count)
        if is_socket_full and not self._is_closed:
            self._wait_for_socket(self._stop_waiting)

    def _count_sent(self, count: int) -> None:
        self.bypassed_bytes += count
        self._session.context.counters.bytes_sent += count
        self._offset += count
        self._remaining -= count

        if self._remaining:
            self._session.set_deadline()
        else:
            self._session.resume(ResponseChunk(trailers=[]))

    def _wait_for_socket(self, on_writable: Callable[[], None]) -> None:
        self._session.set_write_paused(True)
        self._loop.add_writer(self._socket, on_writable)

    def _stop_waiting(self) -> None:
        self._loop.remove_writer(self._socket)
        self._session.set_write_paused(False)


def _read_block(path: str, offset: int, size: int) -> bytes:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        block = os.pread(descriptor, size, offset)
    finally:
        os.close(descriptor)
    if len(block) < size:
        raise _make_truncation_error()
    return block


def _send_block(path: str, offset: int, size: int, socket: int) -> int:
    """Send up to `size` bytes of a file, and return how many the socket has accepted."""
    descriptor, total = os.open(path, os.O_RDONLY), 0
    try:
        with suppress(BlockingIOError):
            while total < size:
                if not (count := os.sendfile(socket, descriptor, offset + total, size - total)):
                    raise _make_truncation_error()
                total += count
    except OSError:
        if not total:  # Otherwise the caller must learn what was sent. Its next call meets the error.
            raise
    finally:
        os.close(descriptor)
    return total


def _make_truncation_error() -> OSError:
    return OSError(0, "its stored copy is truncated")
