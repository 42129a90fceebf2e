"""Sends a helpful error to clients that use `http://` on an HTTPS port."""

import asyncio
from typing import cast

import structlog

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.local_response import failure_response
from loadbalancer.net.tcp_transport import LINGER_SECONDS
from loadbalancer.proxy.message.response import encode_closing_response
from loadbalancer.telemetry.throttled_log import ThrottledLog

log = structlog.get_logger(__name__)


def is_plaintext_http(first_byte: bytes) -> bool:
    """Whether the first byte of a connection is an uppercase letter, as in an HTTP method. A TLS connection
    starts with byte 22 (RFC 8446, section 5.1).
    """
    return b"A" <= first_byte <= b"Z"


def make_rejection_log() -> ThrottledLog:
    """Return the log for the rejections of one port. It is throttled, because port scanners cause many."""
    return ThrottledLog(log.info, "connection rejected", code=LogCode.CONNECTION_REJECTED, limit=3)


class PlaintextRejectionProtocol(asyncio.Protocol):
    """Sends a 400 response that tells the client to use `https://`, then closes the connection.

    Args:
        peer: The client's address.
        rejection_log: The log that the connections of a port share.
    """

    def __init__(self, peer: str, rejection_log: ThrottledLog | None = None) -> None:
        self._peer = peer
        self._log = rejection_log or make_rejection_log()
        self._abort_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the error response, and give the client time to read it."""
        transport = cast(asyncio.Transport, transport)
        rejection = failure_response(
            400, "this port speaks HTTPS: use https:// instead of http://", code=ErrorCode.HTTPS_REQUIRED
        )
        transport.write(encode_closing_response(rejection))
        transport.write_eof()
        # Closing with unread data would reset the connection, and the client could lose the response.
        self._abort_timer = asyncio.get_running_loop().call_later(LINGER_SECONDS, transport.abort)
        self._log.log(peer=self._peer, reason="the client sent plain HTTP to an HTTPS port")

    def connection_lost(self, error: Exception | None) -> None:
        if self._abort_timer is not None:
            self._abort_timer.cancel()
