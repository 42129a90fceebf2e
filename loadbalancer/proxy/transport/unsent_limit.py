"""Lets the kernel queue more of a large file for a client.

Under the usual limit (`MAX_UNSENT_BYTES`), a download wakes the proxy every few hundred kilobytes, which
takes a third of its CPU time. Under a higher limit, the socket of a slow client stays unwritable for so long
that the client appears to be stalled. Its progress is therefore read from the kernel.
"""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress

from loadbalancer.net.listeners import MAX_UNSENT_BYTES
from loadbalancer.net.sockets import set_tcp_option
from loadbalancer.proxy.transport.lingering_close import get_send_queue_size

MAX_UNSENT_FILE_BYTES = 4 << 20
"""The raised limit. `sendfile` queues references to the page cache, and not copies."""


class UnsentLimit:
    """The `TCP_NOTSENT_LOWAT` of a socket during one download.

    Args:
        fd: The socket, which must stay open until `close`.
        interval: The seconds between two checks of the client's progress.
        on_progress: Called if the client has received data since the previous check.
    """

    def __init__(self, fd: int, interval: float, on_progress: Callable[[], None]) -> None:
        self.is_raised = False
        self._fd = fd
        self._interval = interval
        self._on_progress = on_progress
        self._timer: asyncio.TimerHandle | None = None

    def set_raised(self, is_raised: bool) -> None:
        """Raise or restore the limit. The checks go on afterwards, because the queue may still be long."""
        if is_raised is self.is_raised:
            return
        self.is_raised = is_raised
        with suppress(OSError):  # A Unix socket has no such limit.
            sock = socket.SocketType(fileno=self._fd)
            try:
                limit = MAX_UNSENT_FILE_BYTES if is_raised else MAX_UNSENT_BYTES
                set_tcp_option(sock, "TCP_NOTSENT_LOWAT", limit)
            finally:
                sock.detach()
        if self._timer is None:
            self._schedule_check(0)

    def close(self) -> None:
        self.set_raised(False)
        if self._timer is not None:
            self._timer.cancel()

    def _schedule_check(self, queued: int) -> None:
        self._timer = asyncio.get_running_loop().call_later(self._interval, self._check, queued)

    def _check(self, previously_queued: int) -> None:
        queued = get_send_queue_size(self._fd)
        self._schedule_check(queued)
        if queued != previously_queued:
            self._on_progress()
