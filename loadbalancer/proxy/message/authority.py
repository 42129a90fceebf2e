"""Checks that an HTTP/2 request names only one host, and that the connection's certificate covers that host.

Clients reuse a connection for any host that its certificate covers (RFC 9113, section 9.1.1).
"""

import ssl
from collections.abc import Collection

from loadbalancer.errors import MisdirectedRequestError
from loadbalancer.net.hostnames import covers_host, parse_host_header
from loadbalancer.proxy.tls.context import TlsServerContext

_DEFAULT_PORTS = {b"http": b":80", b"https": b":443"}


def is_same_authority(host: bytes, authority: bytes, scheme: bytes) -> bool:
    """Return whether `Host` and `:authority` name the same host and port (RFC 9113, section 8.3.1)."""
    port = _DEFAULT_PORTS.get(scheme, b"")
    return host == authority or host.lower().removesuffix(port) == authority.lower().removesuffix(port)


def get_certificate_names(tls: ssl.SSLObject | None) -> Collection[str] | None:
    """Return the hostnames that the connection's certificate covers, or None if requests for any host are
    allowed.

    Args:
        tls: The connection's TLS object, or None for a plaintext connection.
    """
    context = tls.context if tls is not None else None
    return context.names if isinstance(context, TlsServerContext) else None


def check_host_covered(names: Collection[str] | None, host: bytes) -> None:
    """Check that the connection's certificate covers the host of a request (RFC 9110, section 15.5.20).

    Args:
        names: The hostnames in the certificate, or None to allow any host.
        host: The request's host with an optional port, or empty if it has none.

    Raises:
        MisdirectedRequestError: The certificate does not cover the host.
    """
    if names is None or not host:
        return
    name = parse_host_header(host).strip(b"[]").decode("latin-1")
    if not covers_host(names, name):
        raise MisdirectedRequestError(name)
