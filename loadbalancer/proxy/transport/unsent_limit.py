"""Lets the kernel queue more of a large file for a client.

Under the usual limit (`MAX_UNSENT_BYTES`), a download wakes the proxy every few hundred kilobytes, which
takes a third of its CPU time.
"""

import socket
from contextlib import suppress

from loadbalancer.net.listeners import MAX_UNSENT_BYTES
from loadbalancer.net.sockets import set_tcp_option

MAX_UNSENT_FILE_BYTES = 4 << 20
"""The raised limit. `sendfile` queues references to the page cache, and not copies."""


class UnsentLimit:
    """The `TCP_NOTSENT_LOWAT` of the socket `fd` during one download."""

    def __init__(self, fd: int) -> None:
        self.is_raised = False
        self._fd = fd

    def set_raised(self, is_raised: bool) -> None:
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
