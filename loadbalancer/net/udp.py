"""The UDP socket for HTTP/3.

A machine may have several addresses, and a client accepts replies only from the address that it sent to. A
socket bound to the wildcard address therefore reads the destination address of each datagram and replies from
that address.
"""

import asyncio
import ipaddress
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from loadbalancer.net.listeners import ListenError, format_bind_hint
from loadbalancer.routing.upstream import authority

NetworkPath = tuple[Any, bytes]
"""The two ends of a datagram: the client's socket address, and the local address as a packed `in_pktinfo` or
`in6_pktinfo`. The local address is empty unless the socket is bound to the wildcard address.
"""

Datagram = tuple[bytes, NetworkPath]

MIN_DATAGRAM_BYTES, MAX_DATAGRAM_BYTES = 22, 2048
"""The smallest valid QUIC datagram (RFC 9000, section 10.3), and the largest one that is read. Common
networks do not carry larger ones.
"""

CONNECTION_ID_BYTES = 12
"""Length of the QUIC connection IDs that the load balancer issues."""

MAX_DATAGRAMS_PER_READ = 32
"""Maximum datagrams read per event loop iteration, so that other sockets are not starved."""

SOCKET_BUFFER_BYTES = 4 << 20
"""Requested size of the send and receive buffers. The kernel caps it at `net.core.rmem_max`."""

_IP_PKTINFO = 26 if sys.platform == "darwin" else 8  # Python defines this constant only since 3.12.


class UdpPort:
    """A bound, non-blocking UDP socket. The caller must close it.

    Args:
        listener: A listening TCP socket. The UDP socket binds the same address and port number.
        shared: Whether other processes bind the port too. The kernel then assigns each client address to one
            process.

    Raises:
        ListenError: The port cannot be bound.
    """

    def __init__(self, listener: socket.socket, *, shared: bool) -> None:
        address = listener.getsockname()
        self._name = authority(*address[:2])
        is_ipv6 = listener.family == socket.AF_INET6
        self._pktinfo_option = (
            (socket.IPPROTO_IPV6, socket.IPV6_PKTINFO) if is_ipv6 else (socket.IPPROTO_IP, _IP_PKTINFO)
        )

        self._socket = socket.socket(listener.family, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        for direction in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            with suppress(OSError):  # macOS fails instead of capping the size.
                self._socket.setsockopt(socket.SOL_SOCKET, direction, SOCKET_BUFFER_BYTES)
        if shared:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)

        # A socket that is bound to all addresses must learn to which one each datagram was sent, because the
        # client expects the reply from the same one.
        if ipaddress.ip_address(address[0]).is_unspecified:
            self._socket.setsockopt(
                self._pktinfo_option[0], socket.IPV6_RECVPKTINFO if is_ipv6 else _IP_PKTINFO, 1
            )

        try:
            self._socket.bind(address)
        except OSError as error:
            self._socket.close()
            reason = f"{error.strerror}{format_bind_hint(error, '--port')}"
            raise ListenError(f"--http3: cannot listen on {self._name} (UDP): {reason}") from None

    def close(self) -> None:
        self._socket.close()

    def share(self) -> None:
        """Let the new process of a hot restart bind the port too."""
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)

    def stop_receiving(self) -> None:
        """Have the kernel give all datagrams to the other sockets of the port. This one can still send."""
        with suppress(OSError):  # A connected socket receives only from its peer, which here is itself.
            self._socket.connect(self._socket.getsockname())

    def encode_name(self) -> bytes:
        """Return the bound address as `host:port`."""
        return self._name.encode()

    @contextmanager
    def deliver_to(self, receive: Callable[[list[Datagram]], None]) -> Iterator[None]:
        """Pass incoming datagrams to `receive` for the duration of a `with` block."""
        loop = asyncio.get_running_loop()
        loop.add_reader(self._socket, lambda: receive(self._receive()))
        try:
            yield
        finally:
            loop.remove_reader(self._socket)

    def _receive(self) -> list[Datagram]:
        """Read up to `MAX_DATAGRAMS_PER_READ` pending datagrams."""
        datagrams: list[Datagram] = []
        with suppress(OSError):  # The queue is empty, or the error concerns an earlier send.
            for _ in range(MAX_DATAGRAMS_PER_READ):
                data, ancillary, _, client = self._socket.recvmsg(MAX_DATAGRAM_BYTES, 64)
                if len(data) >= MIN_DATAGRAM_BYTES:
                    datagrams.append(
                        (data, (client, _clear_interface(ancillary[0][2]) if ancillary else b""))
                    )
        return datagrams

    def send(self, datagrams: list[Datagram]) -> None:
        """Send datagrams, dropping any that the kernel rejects. QUIC treats a dropped datagram as packet
        loss.
        """
        for data, (client, local_address) in datagrams:
            try:
                self._socket.sendmsg(
                    [data], [(*self._pktinfo_option, local_address)] if local_address else [], 0, client
                )
            except OSError:
                continue


def parse_connection_id(data: bytes) -> bytes:
    """Return the destination connection ID of a QUIC packet with a long or short header (RFC 8999, section
    5).
    """
    return data[6 : 6 + data[5]] if data[0] & 0x80 else data[1 : 1 + CONNECTION_ID_BYTES]


def _clear_interface(pktinfo: bytes) -> bytes:
    """Return an `in_pktinfo` or `in6_pktinfo` with its interface index set to 0, so that the routing table
    chooses the interface for replies.
    """
    return bytes(4) + pktinfo[8:] + bytes(4) if len(pktinfo) == 12 else pktinfo[:16] + bytes(4)
