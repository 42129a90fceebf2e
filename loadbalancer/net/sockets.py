"""TCP options, and a socket class for accepted connections.

Whether `socket` defines an option depends on the system on which Python was built, and not on the running
kernel. This module therefore has its own numbers, and lets the kernel decide.
"""

import errno
import socket
import sys
from typing import Any, Literal

TcpOption = Literal["TCP_KEEPIDLE", "TCP_KEEPINTVL", "TCP_KEEPCNT", "TCP_NOTSENT_LOWAT"]

_OPTION_NUMBERS: dict[TcpOption, int] = (
    {"TCP_KEEPIDLE": 0x10, "TCP_KEEPINTVL": 0x101, "TCP_KEEPCNT": 0x102, "TCP_NOTSENT_LOWAT": 0x201}
    if sys.platform == "darwin"
    else {"TCP_KEEPIDLE": 4, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 6, "TCP_NOTSENT_LOWAT": 25}
    if sys.platform == "linux"
    else {}
)


def set_tcp_option(sock: socket.SocketType, name: TcpOption, value: int) -> None:
    """Set an option of tcp(7), unless the kernel does not have it. Other failures raise `OSError`."""
    number = _OPTION_NUMBERS.get(name) or getattr(socket, name, None)
    try:
        if number is not None:
            sock.setsockopt(socket.IPPROTO_TCP, number, value)
    except OSError as error:
        if error.errno != errno.ENOPROTOOPT:
            raise


class AcceptedSocket(socket.socket):
    """A socket whose `family` and `type` are plain integers.

    `socket.socket` converts them to enumerations on each access. Accepting a connection and creating its
    transport read them five times, which costs as much as forwarding a request.
    """

    __slots__ = ()

    family: Any = vars(socket.SocketType)["family"]
    type: Any = vars(socket.SocketType)["type"]
