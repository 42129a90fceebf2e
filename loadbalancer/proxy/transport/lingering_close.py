"""Lingering close: keeps a closing connection open briefly, so that the client can read the whole response.

The module also asks the kernel whether a client has closed its side of a connection or received all data.
"""

import fcntl
import math
import select
import socket
import struct
import sys
import termios
from contextlib import suppress
from typing import Any

LINGER_SECONDS, MAX_LINGER_SECONDS = 2.0, 30.0
"""After a response, further request data is discarded until no packet has arrived for `LINGER_SECONDS`, but
for at most `MAX_LINGER_SECONDS`. This gives the client time to read the response. `LINGER_SECONDS` is also
the interval for checking a closing connection.
"""


def is_send_queue_empty(transport: Any) -> bool:
    """Whether the client has acknowledged all written data. This also works on a closing transport.

    Only the kernel's send queue is checked. The transport's write buffer needs no check, because it holds
    data only while the kernel's queue is full.
    """
    sock = transport.get_extra_info("socket")
    return sock is None or not get_send_queue_size(sock.fileno())


def get_send_queue_size(fd: int) -> int:
    """Return the number of written bytes that the peer has not acknowledged (tcp(7), SIOCOUTQ)."""
    try:
        return int.from_bytes(fcntl.ioctl(fd, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    except (OSError, ValueError):  # The socket has just closed, or the system lacks this ioctl.
        return 0


class LingeringClose:
    """Computes how long a closing connection stays open while the client is still reading or sending."""

    __slots__ = ("_deadline",)

    def __init__(self) -> None:
        self._deadline = math.inf
        """The time after which the connection is closed even if the client is still active."""

    def extend(self, now: float, max_seconds: float | None = None) -> float:
        """Return the time at which to check the closing connection again: `LINGER_SECONDS` from now, but no
        later than its final deadline.

        Args:
            now: The time on the server's `CoarseClock`.
            max_seconds: Sets the final deadline to this many seconds from now. None leaves it unchanged.
        """
        if max_seconds is not None:
            self._deadline = now + max_seconds
        return min(now + LINGER_SECONDS, self._deadline)

    def should_abort(self, now: float, transport: Any) -> bool:
        """Whether a closing connection can be aborted now, because the client has received all data or the
        final deadline has passed.
        """
        return now >= self._deadline or is_send_queue_empty(transport)


def abort_transport(transport: Any, *, reset: bool) -> None:
    """Close a connection immediately. With `reset`, the client sees a TCP reset, not an orderly close."""
    sock = transport.get_extra_info("socket")
    if reset and sock is not None:
        with suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    transport.abort()


_POLLRDHUP = getattr(select, "POLLRDHUP", 0x2000 if sys.platform == "linux" else 0)
"""The poll(2) event for a peer that has closed its sending side. It exists only on Linux, where some builds
of Python do not define it.
"""


def has_peer_closed(transport: Any) -> bool:
    """Whether the peer has closed its sending side of the connection, according to the kernel.

    The event loop also detects this, but only in its next iteration and after it has read all preceding data.
    """
    sock = transport.get_extra_info("socket")
    if sock is None or (fd := sock.fileno()) < 0:
        return bool(transport.is_closing())
    poll = select.poll()
    poll.register(fd, _POLLRDHUP)
    return bool(poll.poll(0))
