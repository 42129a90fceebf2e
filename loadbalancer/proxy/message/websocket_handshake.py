"""Recognizes a refused handshake, and computes `Sec-WebSocket-Accept`, which HTTP/1.1 requires and HTTP/2
omits (RFC 8441, section 5).
"""

import base64
from hashlib import sha1

from loadbalancer.proxy.message.raw_head import get_header
from loadbalancer.proxy.message.request import ProxyRequest

WEBSOCKET_GUID = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
"""The GUID that is hashed together with the client's key (RFC 6455, section 1.3)."""


def is_refused_handshake(request: ProxyRequest, status: int) -> bool:
    """Return whether a response with this status denies a client the WebSocket that it is opening."""
    if request.is_websocket:
        return status != 101

    # Socket.IO first opens a session with a plain request, and sends no upgrade if that fails. The request
    # names the version of the Engine.IO protocol, and has no session ID yet.
    query = b"&" + request.target.partition(b"?")[2]
    return status >= 400 and b"&EIO=" in query and b"&sid=" not in query


def compute_websocket_accept(request: ProxyRequest) -> bytes:
    """Return the `Sec-WebSocket-Accept` value for a handshake request (RFC 6455, section 4.2.2)."""
    key = get_header(request.head, b"sec-websocket-key")
    return base64.b64encode(sha1(key + WEBSOCKET_GUID).digest())  # noqa: S324 - RFC 6455 wants SHA-1
