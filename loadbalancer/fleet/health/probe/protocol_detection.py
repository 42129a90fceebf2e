"""Finds out whether a replica speaks plain HTTP, TLS or FastCGI on its port.

A heartbeat does not show that: a FastCGI server just disconnects, as a server may that is still starting, and
many TLS servers send a plain 400, which passes for a heartbeat. Each protocol therefore gets its own request.
"""

import asyncio
import ssl
from contextlib import closing, suppress
from enum import StrEnum

from loadbalancer.fleet.health.probe.http1 import HeartbeatProtocol, HeartbeatResponse
from loadbalancer.fleet.health.probe.prober import USER_AGENT

HTTP_TIMEOUT_SECONDS = 30.0
"""An application may load its code during its first request."""

HANDSHAKE_TIMEOUT_SECONDS = 2.0

BAD_REQUEST = 400

_FASTCGI_GET_VALUES = b"\x01\x09\x00\x00\x00\x11\x00\x00\x0f\x00FCGI_MPXS_CONNS"
"""A management record that asks for one variable (FastCGI specification, section 4.1)."""

_FASTCGI_GET_VALUES_RESULT = b"\x01\x0a"

_TLS_RECORDS = (b"\x16\x03", b"\x15\x03")
"""The first bytes of a handshake record and of an alert (RFC 8446, section 5.1)."""


class PortProtocol(StrEnum):
    """What a server speaks."""

    HTTP = "HTTP"
    TLS = "TLS"
    FASTCGI = "FastCGI"
    UNKNOWN = "unknown"


async def detect_protocol(host: str, port: int, path: str, host_header: str) -> PortProtocol:
    """Return the protocol of a server. One that responds properly to a GET request gets no other request.

    Raises:
        OSError: The server does not accept a connection, or does not react in time.
    """
    exchange = HeartbeatProtocol(
        f"GET {path} HTTP/1.1\r\nHost: {host_header}\r\nUser-Agent: {USER_AGENT}\r\n"
        "Connection: close\r\n\r\n".encode()
    )
    with closing(exchange):
        async with asyncio.timeout(HTTP_TIMEOUT_SECONDS):
            await asyncio.get_running_loop().create_connection(lambda: exchange, host, port)
            await exchange.closed
    response = exchange.response
    if isinstance(response, HeartbeatResponse) and response.status != BAD_REQUEST:
        return PortProtocol.HTTP
    if await _send(host, port, _build_client_hello()) in _TLS_RECORDS:
        return PortProtocol.TLS
    if isinstance(response, HeartbeatResponse):
        return PortProtocol.HTTP
    if await _send(host, port, _FASTCGI_GET_VALUES) == _FASTCGI_GET_VALUES_RESULT:
        return PortProtocol.FASTCGI
    return PortProtocol.UNKNOWN


def _build_client_hello() -> bytes:
    outgoing = ssl.MemoryBIO()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost").do_handshake()
    return outgoing.read()


async def _send(host: str, port: int, request: bytes) -> bytes:
    """Send a request, and return the first two bytes of the response, or nothing if there is none."""
    try:
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_SECONDS):
            reader, writer = await asyncio.open_connection(host, port)
            with closing(writer):
                writer.write(request)
                return await reader.readexactly(2)
    except (OSError, EOFError):
        return b""
