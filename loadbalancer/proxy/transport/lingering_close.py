"""Lingering close: keeps a closing connection open briefly, so that the client can read the whole response.

The module also asks the kernel whether a client has closed its side of a connection or is still reading.
"""

import math
import select
import sys
from typing import Any

from mypy_extensions import mypyc_attr

from loadbalancer.net.tcp_transport import LINGER_SECONDS, get_undelivered_size

MAX_LINGER_SECONDS = 30.0
"""After a response, further request data is discarded until no packet has arrived for `LINGER_SECONDS`, but
for at most this long. This gives the client time to read the response.
"""


@mypyc_attr(acyclic=True)
class LingeringClose:
    """Computes how long a closing connection stays open while the client is still sending."""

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


@mypyc_attr(acyclic=True)
class DeliveryProgress:
    """Tells a slow client from a stalled one. A socket becomes writable again only after hundreds of
    kilobytes, which can take a client that reads steadily longer than the idle timeout.
    """

    __slots__ = ("_undelivered",)

    def __init__(self) -> None:
        self._undelivered = 0

    def has_advanced(self, transport: Any) -> bool:
        """Return whether less data is undelivered than at the previous call."""
        previous = self._undelivered
        self._undelivered = get_undelivered_size(transport)
        return self._undelivered < previous

    def reset(self) -> None:
        """Make the next call of `has_advanced` return False."""
        self._undelivered = 0


_POLLRDHUP = getattr(select, "POLLRDHUP", 0x2000 if sys.platform == "linux" else 0)
"""The poll(2) event for a peer that has closed its sending side. It exists only on Linux, where some builds
of Python do not define it.
"""


def has_peer_closed(transport: Any) -> bool:
    """Whether the peer has closed its sending side of the connection, according to the kernel.

    The event loop also detects this, but only in its next iteration and after it has read all preceding data.
    """
    return _poll_hang_up(transport) != 0


def has_peer_reset(transport: Any) -> bool:
    """Like `has_peer_closed`, but false after an orderly close, which unread data may precede."""
    return _poll_hang_up(transport) & select.POLLERR != 0


def _poll_hang_up(transport: Any) -> int:
    sock = transport.get_extra_info("socket")
    if sock is None or (fd := sock.fileno()) < 0:
        return select.POLLERR if transport.is_closing() else 0
    poll = select.poll()
    poll.register(fd, _POLLRDHUP)
    ready = poll.poll(0)
    return ready[0][1] if ready else 0
