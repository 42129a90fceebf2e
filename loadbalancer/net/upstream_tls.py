"""Opens connections to upstreams, with or without TLS. A certificate and its name are always verified."""

import asyncio
import errno
import socket
import ssl
from contextlib import suppress
from functools import lru_cache
from typing import Any

from loadbalancer.net.client_identity import pack_address
from loadbalancer.net.handshake_queue import DISTANT_PACE, HandshakeQueue
from loadbalancer.net.hostnames import is_ip_address
from loadbalancer.net.poller import get_poller
from loadbalancer.net.tcp_transport import TcpTransport
from loadbalancer.net.tls_transport import TlsTransport
from loadbalancer.routing.origin import Origin

SHUTDOWN_TIMEOUT_SECONDS = 30.0
"""How long a server may stall while it reads the remaining data of a closed TLS connection."""


class NoRouteToServerError(ConnectionRefusedError):
    """This machine cannot reach an address at all, for example because it has no IPv6."""


async def connect(
    protocol: Any,
    host: str,
    port: int,
    origin: Origin | None,
    *,
    http2: bool = False,
    previous: ssl.SSLObject | None = None,
    queue: HandshakeQueue | None = None,
) -> Any:
    """Connect an asyncio protocol to a server, and return its transport. The caller sets the timeout.

    Args:
        origin: The TLS settings of an external server, or None for a replica of our own.
        http2: Whether TLS negotiates HTTP/2 instead of HTTP/1.1.
        previous: An earlier TLS connection to the same server, whose session is resumed if the server agrees.
        queue: Paces the TCP handshakes with this server.

    Raises:
        OSError: The connection failed. A failed handshake raises the subclass `ssl.SSLError`.
    """
    if origin is None or not origin.tls_name:
        return await _connect_tcp(protocol, host, port, queue)
    context = _get_context(origin.ca, http2)
    # The session is read only now, because TLS 1.3 sends its tickets after the handshake.
    session = previous.session if previous is not None and previous.context is context else None
    tls: Any = TlsTransport(context, protocol, SHUTDOWN_TIMEOUT_SECONDS, origin.tls_name, session)
    await _connect_tcp(tls, host, port, queue)
    try:
        error = await tls.handshake_ended
    except asyncio.CancelledError:
        tls.abort()
        raise
    if error is None:
        return tls
    if session is None:
        raise error
    # Some servers fail the handshake instead of declining the session.
    return await connect(protocol, host, port, origin, http2=http2, queue=queue)


async def connect_address(
    protocol: Any, family: int, address: Any, queue: HandshakeQueue | None = None
) -> TcpTransport:
    """Connect an asyncio protocol to a resolved address or a Unix socket, without TLS."""
    queue = queue or HandshakeQueue(DISTANT_PACE)
    sock, is_immediate = await queue.connect(family, address)

    transport = TcpTransport(get_poller(), sock, protocol, is_immediate)
    transport.start()
    return transport


async def _resolve(host: str, port: int) -> list[tuple[int, Any]]:
    """Return the family and the socket address of each address of a host."""
    if pack_address(host) and "%" not in host:  # Only the resolver finds the interface of an IPv6 zone.
        return [(socket.AF_INET6 if ":" in host else socket.AF_INET, (host, port))]
    found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return [(family, address) for family, _, _, _, address in found]


async def _connect_tcp(protocol: Any, host: str, port: int, queue: HandshakeQueue | None) -> TcpTransport:
    """Try the addresses of a host in order. If all fail, raise the error of the first, preferred one."""
    first, *others = await _resolve(host, port)
    try:
        return await connect_address(protocol, *first, queue)
    except OSError as error:
        for other in others:
            with suppress(OSError):
                return await connect_address(protocol, *other, queue)
        # EADDRNOTAVAIL means a lack of local ports, which is temporary, or of a local address, which is not.
        if error.errno in (errno.ENETUNREACH, errno.EAFNOSUPPORT) or (
            error.errno == errno.EADDRNOTAVAIL and _lacks_source_address(host, port)
        ):
            raise NoRouteToServerError(errno.ENETUNREACH, f"this machine has no route to {host}") from None
        raise


def _lacks_source_address(host: str, port: int) -> bool:
    """Ask the kernel with a UDP socket, which needs no TCP port and sends nothing when it connects."""
    if not is_ip_address(host):
        return False  # Connecting would resolve the name and block the event loop.
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((host, port))
    except OSError as error:
        return error.errno in (errno.EADDRNOTAVAIL, errno.ENETUNREACH)
    return False


def describe_tls_error(error: ssl.SSLError) -> str:
    """Return why a handshake failed, and what to check."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return (
            f"its certificate was rejected: {error.verify_message.rstrip('.')} (see --upstream-ca for a "
            "private CA, and --upstream-host for another name)"
        )
    return f"the TLS handshake failed: {error.reason or error} (check that the server speaks HTTPS)"


@lru_cache(maxsize=256)
def _get_context(ca: str, http2: bool) -> ssl.SSLContext:
    context = ssl.create_default_context(cadata=ca or None)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # `ca` may be an intermediate or the server's own.
    # Python 3.13 sets this flag. It rejects a CA from a plain `openssl req -x509`, which curl accepts.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.set_alpn_protocols(["h2" if http2 else "http/1.1"])
    return context
