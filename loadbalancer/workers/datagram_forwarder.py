"""Forwards an HTTP/3 datagram to the proxy process that owns its QUIC connection.

The kernel distributes datagrams among proxy processes by client address. However, a QUIC connection survives
an address change, and the distribution changes when a proxy process starts or exits. Each process therefore
picks a random *tag*, starts its connection IDs with that tag, and binds an abstract Unix socket named after
the tag. A proxy process that receives a datagram with another process's tag forwards it to that process's
Unix socket. The owning process replies through its own UDP socket.

Forwarding needs no list of proxy processes, so it also reaches the processes of a previous control plane. If
the owning process has exited, the kernel refuses the forwarded datagram, so the client's connection can be
reset immediately.

A BPF program could make the kernel choose the right socket. But it would select that socket by an index,
which changes when another process exits.
"""

import asyncio
import marshal
import os
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Self

from loadbalancer.net.udp import (
    CONNECTION_ID_BYTES,
    MAX_DATAGRAM_BYTES,
    MAX_DATAGRAMS_PER_READ,
    Datagram,
    parse_connection_id,
)

PROCESS_TAG_BYTES = 4
"""Length of the random prefix of a QUIC connection ID that identifies the proxy process which owns the
connection.
"""

_UCRED = struct.Struct("iII")
"""The layout of `struct ucred`, which identifies the sender on a Unix socket by process ID, user ID and group
ID.
"""


class DatagramForwarder:
    """Exchanges HTTP/3 datagrams with the other proxy processes over a Unix socket. The socket is open for
    the duration of a `with` block.

    Args:
        port: The address of the UDP port, as `host:port`.
        tag: The prefix of this proxy process's QUIC connection IDs.
        receive: Handles the datagrams that belong to this proxy process or to no process.
    """

    def __init__(self, port: bytes, tag: bytes, receive: Callable[[list[Datagram]], None]) -> None:
        self._port, self._tag, self._receive = port, tag, receive
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)

    def __enter__(self) -> Self:
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self._socket.bind(self._get_socket_name(self._tag))
        asyncio.get_running_loop().add_reader(self._socket, self._read)
        return self

    def __exit__(self, *_: object) -> None:
        asyncio.get_running_loop().remove_reader(self._socket)
        self._socket.close()

    def dispatch(self, datagrams: list[Datagram]) -> None:
        """Send each datagram to the proxy process whose tag starts the datagram's connection ID. Handle it in
        this process if no process has that tag, as with the client-chosen ID of a new connection.
        """
        by_tag: dict[bytes, list[Datagram]] = {}
        for datagram in datagrams:
            connection_id = parse_connection_id(datagram[0])
            by_tag.setdefault(
                connection_id[:PROCESS_TAG_BYTES] if len(connection_id) == CONNECTION_ID_BYTES else self._tag,
                [],
            ).append(datagram)
        for tag, batch in by_tag.items():
            if tag == self._tag or not self._forward(tag, batch):
                self._receive(batch)

    def _forward(self, tag: bytes, datagrams: list[Datagram]) -> bool:
        """Send datagrams to the proxy process that has this connection ID prefix. Return False if no such
        proxy process exists.
        """
        try:
            self._socket.sendto(marshal.dumps(datagrams), self._get_socket_name(tag))
        # If the proxy process is merely busy, they are dropped as in any full queue.
        except OSError as error:
            return not isinstance(error, ConnectionRefusedError)
        return True

    def _get_socket_name(self, tag: bytes) -> bytes:
        return b"\0loadbalancer http3 %b %b" % (self._port, tag.hex().encode())

    def _read(self) -> None:
        with suppress(BlockingIOError):
            message, ancillary, _, _ = self._socket.recvmsg(
                2 * MAX_DATAGRAMS_PER_READ * MAX_DATAGRAM_BYTES, socket.CMSG_SPACE(_UCRED.size)
            )
            if _UCRED.unpack(ancillary[0][2])[1] == os.getuid():  # Any user can write to an abstract socket.
                self._receive(marshal.loads(message))  # noqa: S302
