"""The transport of a TCP or Unix stream socket, for connections from clients and to upstreams.

A transport of the event loop takes a coroutine and two iterations to open, which costs more than a request.
This one opens at once.
"""

import os
import socket
from typing import Any, Final

from loadbalancer.net.poller import READABLE, WRITABLE, Poller, Watcher
from loadbalancer.net.speedups import SPEEDUPS

MAX_READ_BYTES: Final = 256 * 1024
"""The most that is read from one socket in an event loop iteration."""

HIGH_WATER_BYTES: Final = 64 * 1024
"""Above this number of unsent bytes, the protocol pauses writing until all of them have been sent."""

MAX_FINAL_READS: Final = 32
"""The most reads that follow a failed write. They are enough to empty the kernel's receive buffer."""

_MSG_MORE: Final = int(getattr(socket, "MSG_MORE", 0))
_read: Final[Any] = SPEEDUPS.read_socket if SPEEDUPS else os.read
_write: Final[Any] = SPEEDUPS.write_socket if SPEEDUPS else os.write


class TcpTransport(Watcher):
    """The part of `asyncio.Transport` that the load balancer needs.

    After `start`, the protocol gets exactly one call of `connection_lost`, and never from within a method
    that it has called itself. The socket is still open during that call.

    Args:
        poller: The poller of the running event loop.
        sock: A connected, non-blocking socket, which the transport closes.
        protocol: An object with the methods of `asyncio.Protocol`.
        connected_immediately: Whether this side opened the connection, and did not have to wait for it.
    """

    __slots__ = (
        "_error",
        "_events",
        "_fd",
        "_has_received_eof",
        "_has_written_eof",
        "_is_lost",
        "_is_read_paused",
        "_is_write_paused",
        "_poller",
        "_protocol",
        "_socket",
        "_unsent",
        "connected_immediately",
        "has_begun_closing",
    )

    def __init__(
        self, poller: Poller, sock: socket.SocketType, protocol: Any, connected_immediately: bool = False
    ) -> None:
        self.connected_immediately = connected_immediately
        self._poller = poller
        self._socket = sock
        self._fd = sock.fileno()
        self._protocol = protocol
        self._events = 0
        """The events that the poller is watching for."""
        self._unsent: Any = None
        """A `bytearray` of the data that the kernel has not accepted yet, or None if there is none."""
        self._error: Exception | None = None
        """The first error of the connection. Nothing is sent after it."""
        self._is_read_paused = False
        self._is_write_paused = False
        self._has_received_eof = False
        self._has_written_eof = False
        self.has_begun_closing = False
        self._is_lost = False

    def start(self) -> None:
        """Call the protocol's `connection_made`, and start to read."""
        try:
            self._protocol.connection_made(self)
        except Exception as error:
            self._fail(error)
        self._update_events()

    def on_events(self, events: int) -> None:
        # An error or a hang-up shows in the result of either a read or a write.
        try:
            if events != WRITABLE and self._events & READABLE:
                try:
                    data: bytes = _read(self._fd, MAX_READ_BYTES)
                except OSError as read_error:
                    if not isinstance(read_error, BlockingIOError):
                        self._force_close(read_error.with_traceback(None))
                else:
                    if data:
                        self._protocol.data_received(data)
                    else:
                        self._on_eof()
            if events != READABLE and self._unsent is not None:
                self._send_unsent()
        except Exception as error:
            self._fail(error)

    # asyncio.Transport

    def write(self, data: Any) -> None:
        """Send a bytes-like object. On a closing connection, the data is dropped."""
        if self.has_begun_closing or self._error is not None:
            return
        if self._has_written_eof:
            raise RuntimeError("cannot write after write_eof")
        if self._unsent is None:
            try:
                sent: int = _write(self._fd, data)
            except BlockingIOError:
                sent = 0
            except OSError as error:
                self._handle_write_error(error)
                return
            if sent == len(data):
                return
            self._unsent = bytearray(memoryview(data)[sent:])
            self._update_events()
        else:
            self._unsent += data
        if self.get_write_buffer_size() > HIGH_WATER_BYTES and not self._is_write_paused:
            self._is_write_paused = True
            self._protocol.pause_writing()

    def close_with(self, data: bytes) -> None:
        """Like `write` followed by `close`, but the last packet of the data also carries the FIN."""
        sent = 0
        if self._unsent is None and not (self.has_begun_closing or self._has_written_eof or self._error):
            try:
                sent = self._socket.send(data, _MSG_MORE)
            except OSError as error:
                self._handle_write_error(error)
        if sent < len(data):
            self.write(data[sent:])
        else:
            self.write_eof()  # If input arrived meanwhile, closing alone would drop the packet.
        self.close()

    def write_eof(self) -> None:
        """Close the sending side after all data has been sent."""
        if not self.has_begun_closing and not self._has_written_eof:
            self._has_written_eof = True
            if self._unsent is None:
                self._shut_down()

    def can_write_eof(self) -> bool:
        return True

    def close(self) -> None:
        """Stop reading, and close the connection after all data has been sent."""
        if self._unsent is None:
            self._force_close(None)
        else:
            self.has_begun_closing = True
            self._update_events()

    def abort(self) -> None:
        """Close the connection, and drop the unsent data."""
        self._force_close(None)

    def is_closing(self) -> bool:
        return self.has_begun_closing

    def pause_reading(self) -> None:
        self._is_read_paused = True
        self._update_events()

    def resume_reading(self) -> None:
        self._is_read_paused = False
        self._update_events()

    def get_write_buffer_size(self) -> int:
        return 0 if self._unsent is None else len(self._unsent)

    def get_protocol(self) -> Any:
        return self._protocol

    def set_protocol(self, protocol: Any) -> None:
        self._protocol = protocol

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "socket" and self._fd >= 0:
            return self._socket
        try:
            if name == "peername":
                return self._socket.getpeername()
            if name == "sockname":
                return self._socket.getsockname()
        except OSError:
            pass  # The connection has ended.
        return default

    # Internals

    def _update_events(self) -> None:
        events = 0 if self._is_read_paused or self._has_received_eof or self.has_begun_closing else READABLE
        if self._unsent is not None:
            events |= WRITABLE
        if events != self._events:
            try:
                self._poller.watch(self._fd, self, events)
                self._events = events
            except OSError as error:  # The kernel lacks the resources to watch another socket.
                self._fail(error)

    def _on_eof(self) -> None:
        self._has_received_eof = True
        # A failed write consumes the error of a reset, which then looks like EOF.
        if self._error is None and self._protocol.eof_received():
            self._update_events()
        else:
            self.close()

    def _send_unsent(self) -> None:
        try:
            sent = self._socket.send(self._unsent)
        except OSError as error:
            self._handle_write_error(error)
            return
        if sent < len(self._unsent):
            del self._unsent[:sent]
            return
        self._unsent = None
        if self.has_begun_closing:
            self._force_close(None)
        elif self._has_written_eof:
            self._shut_down()
        if self._is_write_paused and not self._is_lost:
            self._is_write_paused = False
            self._protocol.resume_writing()
        self._update_events()

    def _shut_down(self) -> None:
        try:
            self._socket.shutdown(socket.SHUT_WR)
        except OSError as error:
            self._handle_write_error(error)

    def _handle_write_error(self, error: OSError) -> None:
        if not isinstance(error, BlockingIOError) and self._error is None:
            self._error = error.with_traceback(None)  # Its frames would keep the connection alive.
            self._unsent = None
            self._poller.defer(self._end_after_input)

    def _end_after_input(self) -> None:
        """Deliver what the peer sent before a write failed, such as a WebSocket's close frame, and abort."""
        for _ in range(MAX_FINAL_READS):
            if not self._events & READABLE:
                break
            self.on_events(READABLE)
        self.abort()

    def _fail(self, error: Exception) -> None:
        self._poller.report_error(error)
        self._force_close(error)

    def _force_close(self, error: Exception | None) -> None:
        if self._is_lost:
            return
        self._is_lost = True
        self.has_begun_closing = True
        self._unsent = None
        self._error = self._error or error
        self._update_events()
        self._poller.defer(self._release)

    def _release(self) -> None:
        try:
            self._protocol.connection_lost(self._error)
        finally:
            # The protocol refers to this transport, and the cycle would wait for the garbage collector.
            self._protocol = None
            self._error = None
            self._fd = -1
            self._socket.close()
