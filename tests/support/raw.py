"""Sends and receives raw bytes on real sockets, for tests of HTTP on the wire."""

import contextlib
import re
import socket
import ssl
import time
from collections.abc import Callable, Iterable

from tests.support.harness import WAIT_TIMEOUT, LoadBalancer

GET = b"GET /x HTTP/1.1\r\nHost: x\r\n\r\n"
CLOSING_GET = b"GET /last HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"

READ_DELAY_SECONDS = 6.0
"""How long a slow client does not read. It exceeds the event loop's TLS shutdown timeout."""


def connect(lb: LoadBalancer, timeout: float = WAIT_TIMEOUT) -> socket.socket:
    """Connect to the load balancer; the socket sends each packet at once (`TCP_NODELAY`)."""
    connection = socket.create_connection(("127.0.0.1", lb.port), timeout=timeout)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def connect_tls(port: int, host: str, trust: ssl.SSLContext) -> ssl.SSLSocket:
    """Connect to a host by TLS, and check its certificate."""
    return trust.wrap_socket(
        socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT), server_hostname=host
    )


def read_all(connection: socket.socket) -> bytes:
    """Receive bytes until the peer closes the connection."""
    received = b""
    while chunk := connection.recv(1 << 16):
        received += chunk
    return received


def read_until(connection: socket.socket, end: bytes) -> bytes:
    """Receive bytes until they contain `end`. Bytes after it in the last packet are returned too."""
    received = b""
    while end not in received:
        chunk = connection.recv(1 << 16)
        assert chunk, f"the connection ended after {received!r}"
        received += chunk
    return received


def send_and_read_all(lb: LoadBalancer, *parts: bytes) -> bytes:
    """Send the parts one after the other, and receive bytes until the peer closes the connection."""
    with connect(lb) as connection:
        for part in parts:
            connection.sendall(part)
        return read_all(connection)


def send_ignoring_reset(connection: socket.socket, data: bytes) -> None:
    """Send bytes to a peer that may close the connection before it has received all of them."""
    with contextlib.suppress(BrokenPipeError, ConnectionResetError):
        connection.sendall(data)


def parse_statuses(responses: bytes) -> list[int]:
    """Return the response statuses in order."""
    return [int(status) for status in re.findall(rb"HTTP/1\.1 (\d{3})", responses)]


def parse_targets(responses: bytes) -> list[str]:
    """Return the request targets that the replica `odd` echoed in its responses."""
    return re.findall(r'"target": "([^"]*)"', responses.decode("latin-1"))


def scripted_request(
    response: bytes,
    *lines: bytes,
    method: bytes = b"GET",
    close: bool = True,
    body: bytes = b"",
    version: bytes = b"1.1",
) -> bytes:
    """Return a request that tells `replicas/scripted.py` how to respond.

    Args:
        response: The raw response.
        lines: Additional request header lines.
        close: Whether the request has `Connection: close`.
    """
    fields = [b"Host: x", b"X-Say: " + response.hex().encode(), *lines]
    if close:
        fields.append(b"Connection: close")
    return b"%b /said HTTP/%b\r\n%b\r\n\r\n%b" % (method, version, b"\r\n".join(fields), body)


def check_slow_downloads(connect: Callable[[], socket.socket], sizes: Iterable[int]) -> None:
    """Check that clients that pause reading still receive all of the last response on their connections.

    Args:
        connect: Connects to a load balancer with the replica `odd`.
        sizes: The response sizes. At least one should leave data buffered in the load balancer when it closes
            the connection; which one depends on the kernel's buffers.
    """
    waiting = [(connect(), size) for size in sizes]
    for connection, size in waiting:
        connection.sendall(
            f"GET /download?bytes={size} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode()
        )
    time.sleep(READ_DELAY_SECONDS)
    for connection, size in waiting:
        with connection:
            assert len(read_all(connection).partition(b"\r\n\r\n")[2]) == size
