"""Pooled HTTP/1.1 connections to authentication services.

Headers are sent and received as bytes, preserving order and duplicates. General-purpose clients merge and
re-encode headers, so the service would authorize a different request from the one that the application
receives.
"""

import asyncio
import re
from collections.abc import Sequence
from typing import NamedTuple

import h11
from yarl import URL

from loadbalancer.net.upstream_tls import connect
from loadbalancer.proxy.dispatch.dispatcher import UPSTREAM_IDLE_SECONDS
from loadbalancer.proxy.message.raw_head import Header
from loadbalancer.routing.origin import Origin

MAX_CONNECTIONS = 128
"""Maximum number of connections to one address."""

MAX_BODY_BYTES = 1 << 20
"""Maximum bytes of a response body, such as a sign-in page."""

MAX_HEADER_BYTES = 32 * 1024
"""Maximum size of one response header in bytes. The limit is generous because a token that lists many user
groups is long.
"""

MAX_HEAD_BYTES = 256 * 1024
"""Maximum bytes of all response headers together."""

_has_control_character = re.compile(rb"[\0-\x08\n-\x1f\x7f]").search


class AuthServiceError(Exception):
    """The authentication service returned no valid response. The message is intended for the log."""


class AuthUnreachableError(AuthServiceError):
    """The connection to the authentication service could not be opened or was closed early. A retry on
    another connection or replica may succeed.
    """


class AuthResponseTooLargeError(AuthServiceError):
    """The authentication service's response has a header, a head or a body that exceeds its size limit."""

    def __init__(self, part: str, limit: int) -> None:
        super().__init__(f"{part} exceeds the limit of {limit} bytes")


class AuthResponse(NamedTuple):
    """The response of an authentication service."""

    status: int
    headers: Sequence[Header]
    body: bytes


class _Connection(asyncio.Protocol):
    """An HTTP/1.1 connection to an authentication service, which carries one request at a time."""

    def __init__(self) -> None:
        self._http = h11.Connection(h11.CLIENT, max_incomplete_event_size=MAX_HEAD_BYTES)
        self._transport: asyncio.Transport
        self._changed = asyncio.Event()
        self._is_closed = False
        self._is_broken = False
        self._expiry: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport  # type: ignore[assignment]

    def data_received(self, data: bytes) -> None:
        if self._http.our_state is h11.IDLE:
            self.close()  # Unsolicited bytes must never be mistaken for the next response.
        else:
            self._http.receive_data(data)
            self._changed.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_closed = True
        self._is_broken = exc is not None
        self._http.receive_data(b"")
        self._changed.set()

    @property
    def is_open(self) -> bool:
        return not self._transport.is_closing()

    def close(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
        self._transport.abort()

    async def get(self, target: str, headers: Sequence[Header]) -> AuthResponse:
        """Send a request and read its response. The connection stays open only if it can be reused."""
        if self._expiry is not None:
            self._expiry.cancel()
        try:
            response = await self._exchange(target, headers)
        except BaseException:
            self.close()
            raise
        if self._http.our_state is self._http.their_state is h11.DONE and not any(self._http.trailing_data):
            self._http.start_next_cycle()
            self._expiry = asyncio.get_running_loop().call_later(UPSTREAM_IDLE_SECONDS, self.close)
        else:
            self.close()
        return response

    async def _exchange(self, target: str, headers: Sequence[Header]) -> AuthResponse:
        if not self.is_open:
            raise AuthUnreachableError("it closed the connection before the request")
        try:
            request = self._http.send(h11.Request(method="GET", target=target, headers=list(headers)))
        except h11.LocalProtocolError:  # The error quotes the header, which may be a credential.
            raise AuthServiceError("a request header cannot be sent with HTTP/1.1") from None
        self._transport.write(request + self._http.send(h11.EndOfMessage()))
        status, received, body = 0, list[Header](), bytearray()
        while not isinstance(event := await self._next_event(), h11.EndOfMessage):
            if isinstance(event, h11.Response):
                status, received = event.status_code, event.headers.raw_items()
                _check_head(status, received)
            elif isinstance(event, h11.Data):
                body += event.data
                if len(body) > MAX_BODY_BYTES:
                    raise AuthResponseTooLargeError("its response body", MAX_BODY_BYTES)
        # The body of a denial goes to the client. That of an approval is not used.
        has_framing = any(name.lower() in (b"content-length", b"transfer-encoding") for name, _ in received)
        if self._is_broken and not has_framing and status >= 300:
            raise AuthUnreachableError("it closed the connection without a complete response")
        return AuthResponse(status, received, bytes(body))

    async def _next_event(self) -> object:
        try:
            while (event := self._http.next_event()) is h11.NEED_DATA:
                self._changed.clear()
                await self._changed.wait()
        except h11.RemoteProtocolError as error:  # The error may quote headers.
            if error.error_status_hint == 431:
                raise AuthResponseTooLargeError("its response head", MAX_HEAD_BYTES) from None
            if self._is_closed:
                raise AuthUnreachableError("it closed the connection without a complete response") from None
            raise AuthServiceError("its response is not valid HTTP") from None
        if event is h11.PAUSED or isinstance(event, h11.ConnectionClosed):
            raise AuthUnreachableError("it closed the connection without a complete response")
        return event


def _check_head(status: int, headers: Sequence[Header]) -> None:
    if status > 599:
        raise AuthServiceError(f"it responded with the status {status}")
    for name, content in headers:
        if len(content) > MAX_HEADER_BYTES:
            raise AuthResponseTooLargeError(f"its response header {name[:80].decode()}", MAX_HEADER_BYTES)
        if _has_control_character(content):
            raise AuthServiceError(f"its response header {name[:80].decode()} has a control character")
    if sum(len(name) + len(content) for name, content in headers) > MAX_HEAD_BYTES:
        raise AuthResponseTooLargeError("its response head", MAX_HEAD_BYTES)


class AuthConnectionPool:
    """Pool of keep-alive connections to one origin (scheme, host and port) of an authentication service.

    Args:
        server: The TLS settings, if the address is that of a service's external server.
    """

    def __init__(self, origin: URL, server: Origin | None = None) -> None:
        self._server = server
        self._origin = origin
        self._idle: list[_Connection] = []
        self._slots = asyncio.Semaphore(MAX_CONNECTIONS)
        self._in_flight = 0

    @property
    def is_unused(self) -> bool:
        """Whether the pool has neither requests in flight nor open connections."""
        return not self._in_flight and not any(connection.is_open for connection in self._idle)

    async def get(self, target: str, headers: Sequence[Header]) -> AuthResponse:
        """Send a GET request. The headers must include `Host`.

        Raises:
            AuthServiceError: The service returned no valid response.
        """
        self._in_flight += 1
        try:
            async with self._slots:
                while self._idle and not self._idle[-1].is_open:
                    self._idle.pop()
                if self._idle:
                    try:
                        return await self._get_on(self._idle.pop(), target, headers)
                    except AuthUnreachableError:
                        pass  # The service may have closed the idle connection just as it was reused.
                return await self._get_on(await self._connect(), target, headers)
        finally:
            self._in_flight -= 1

    def close(self) -> None:
        """Close the idle connections."""
        while self._idle:
            self._idle.pop().close()

    async def _get_on(self, connection: _Connection, target: str, headers: Sequence[Header]) -> AuthResponse:
        response = await connection.get(target, headers)
        if connection.is_open:
            self._idle.append(connection)
        return response

    async def _connect(self) -> _Connection:
        host, port = self._origin.raw_host or "", self._origin.port or 0
        server = self._server
        if self._origin.scheme == "https":
            server = Origin(str(self._origin), host, port, self._origin.raw_authority, tls_name=host)
        connection = _Connection()
        try:
            await connect(connection, host, port, server)
        except OSError as error:
            raise AuthUnreachableError(f"Cannot connect to {host}:{port}: {error}") from None
        return connection
