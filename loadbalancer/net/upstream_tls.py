"""Opens connections to upstreams, with or without TLS. A certificate and its name are always verified."""

import asyncio
import ssl
from functools import lru_cache
from typing import Any

from loadbalancer.net.tls_transport import TlsTransport
from loadbalancer.routing.origin import Origin

SHUTDOWN_TIMEOUT_SECONDS = 30.0
"""How long a server has to read the remaining data and to confirm that a TLS connection is closed."""


async def connect(protocol: Any, host: str, port: int, origin: Origin | None, *, http2: bool = False) -> Any:
    """Connect an asyncio protocol to a server, and return its transport. The caller sets the timeout.

    Args:
        origin: The TLS settings of an external server, or None for a replica of our own.
        http2: Whether TLS negotiates HTTP/2 instead of HTTP/1.1.

    Raises:
        OSError: The connection failed. A failed handshake raises the subclass `ssl.SSLError`.
    """
    loop = asyncio.get_running_loop()
    if origin is None or not origin.tls_name:
        transport, _ = await loop.create_connection(lambda: protocol, host, port)
        return transport
    context = _get_context(origin.ca, http2)
    tls: Any = TlsTransport(context, protocol, SHUTDOWN_TIMEOUT_SECONDS, origin.tls_name)
    await loop.create_connection(lambda: tls, host, port)
    try:
        error = await tls.handshake_ended
    except asyncio.CancelledError:
        tls.abort()
        raise
    if error is not None:
        raise error
    return tls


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
