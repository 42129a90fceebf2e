"""Finds out whether a server keeps connections open, by sending it two requests on one connection.

The headers of one response cannot tell. uWSGI responds with HTTP/1.1 and without `Connection: close`, which
promises keep-alive, and then closes the connection.
"""

import asyncio
from typing import cast

import httptools

from loadbalancer.routing.server_kind import ServerKind, classify_server

BODY_TIMEOUT_SECONDS = 1.0
"""How long the body of a response may take. The heartbeat path may be a stream that never ends."""

_REQUEST_TIMEOUT_STATUS = 408


class KeepAliveProbe(asyncio.Protocol):
    """An asyncio protocol that sends `request`, which must allow keep-alive, and repeats it once after the
    response. The result is in `kind`.
    """

    def __init__(self, request: bytes) -> None:
        self._request = request
        self._parser = httptools.HttpResponseParser(self)
        self._transport: asyncio.Transport | None = None
        self._close_timer: asyncio.TimerHandle | None = None
        self._headers = b""
        self._is_repeated = False
        self.kind = ServerKind.UNKNOWN
        """What the server has shown so far."""
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Resolved when the connection is closed."""

    def close(self) -> None:
        self._cancel_timer()
        if self._transport is not None:
            self._transport.close()
            self._transport = None
        if not self.closed.done():
            self.closed.set_result(None)

    def _cancel_timer(self) -> None:
        if self._close_timer is not None:
            self._close_timer.cancel()
            self._close_timer = None

    # asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if not transport.is_closing():
            self._transport.write(self._request)

    def data_received(self, data: bytes) -> None:
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade):
            self.close()

    def connection_lost(self, error: Exception | None) -> None:
        self.close()

    # The callbacks of the parser

    def on_header(self, name: bytes, value: bytes) -> None:
        if name.lower() == b"server":
            self._headers = b"\n%b: %b" % (name, value)

    def on_headers_complete(self) -> None:
        status = self._parser.get_status_code()
        if status < 200 or self._transport is None:
            return

        # A 408 is how some servers announce that they close an idle connection.
        keeps_alive = self._is_repeated and status != _REQUEST_TIMEOUT_STATUS
        self.kind = classify_server(self._headers, keeps_alive)
        self._close_timer = self.closed.get_loop().call_later(BODY_TIMEOUT_SECONDS, self.close)

    def on_message_complete(self) -> None:
        if self._parser.get_status_code() < 200 or self._transport is None:
            return

        if self._is_repeated or self.kind is ServerKind.WSGI or not self._parser.should_keep_alive():
            self.close()
            return

        self._cancel_timer()
        self._is_repeated = True
        self._transport.write(self._request)
