"""The server on the peer port, which authenticates and routes every request from another load balancer.

A peer is a standby, or the old process of a hot restart. A standby reads the key from the leader lock, which
needs access to the Docker Engine. An old process receives the key from its successor.

HTTP requests go to the admin API, and WebSocket connections go to the endpoint that is registered for their
path.
"""

import asyncio
import hmac
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from hypercorn.typing import (
    ASGIFramework,
    ASGIReceiveCallable,
    ASGISendCallable,
    HTTPScope,
    Scope,
    WebsocketScope,
)

from loadbalancer.admin.server import create_internal_server
from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.platform.standby.messages import KEY_HEADER, NOT_ACTIVE_STATUS

WebSocketHandler = Callable[[WebsocketScope, ASGIReceiveCallable, ASGISendCallable], Awaitable[None]]
"""Serves a WebSocket connection that has been authenticated and accepted."""

_KEY_HEADER = KEY_HEADER.encode()


@dataclass(frozen=True, slots=True)
class _Endpoint:
    handler: WebSocketHandler
    is_available: Callable[[], bool]


class PeerServer:
    """The ASGI application for the peer port.

    Args:
        key: The key that every request must present.
        get_admin: Returns the admin application, or None while this load balancer is not the leader.
    """

    def __init__(self, key: str, get_admin: Callable[[], ASGIFramework | None]) -> None:
        self._key = key.encode()
        self._get_admin = get_admin
        self._endpoints: dict[str, _Endpoint] = {}

    def add_endpoint(
        self, path: str, handler: WebSocketHandler, is_available: Callable[[], bool] = lambda: True
    ) -> None:
        """Register a WebSocket endpoint. The server rejects connections while it is not available."""
        self._endpoints[path] = _Endpoint(handler, is_available)

    @asynccontextmanager
    async def serve(self, listener: socket.socket, settings: ServiceOptions) -> AsyncIterator[None]:
        """Serve during a `with` block. On exit, open connections have the drain timeout to finish."""
        stopped = asyncio.Event()
        server = create_internal_server(settings, self, listener, stopped.wait, "peer server")
        server.start()
        try:
            yield
        finally:
            stopped.set()
            await server.stop()

    async def __call__(self, scope: Scope, receive: ASGIReceiveCallable, send: ASGISendCallable) -> None:
        if scope["type"] == "lifespan":
            return
        keys = [value for name, value in scope["headers"] if name == _KEY_HEADER]
        if len(keys) != 1 or not hmac.compare_digest(keys[0], self._key):
            await _reject(scope, receive, send)
        elif scope["type"] == "websocket":
            await self._handle_websocket(scope, receive, send)
        else:
            await self._handle_admin_request(scope, receive, send)

    async def _handle_websocket(
        self, scope: WebsocketScope, receive: ASGIReceiveCallable, send: ASGISendCallable
    ) -> None:
        endpoint = self._endpoints.get(scope["path"])
        if endpoint is None or not endpoint.is_available():
            await _reject(scope, receive, send)
            return
        await receive()  # websocket.connect
        await send({"type": "websocket.accept", "subprotocol": None, "headers": []})
        if endpoint.is_available():  # Leadership may have been lost during the handshake.
            await endpoint.handler(scope, receive, send)

    async def _handle_admin_request(
        self, scope: HTTPScope, receive: ASGIReceiveCallable, send: ASGISendCallable
    ) -> None:
        admin = self._get_admin()
        if admin is None:
            await _reject(scope, receive, send)
            return
        headers = [(name, value) for name, value in scope["headers"] if name != _KEY_HEADER]
        # Clear `client`, so that the peer's `X-Forwarded-*` headers identify the client.
        await admin({**scope, "headers": headers, "client": None}, receive, send)


async def _reject(scope: Scope, receive: ASGIReceiveCallable, send: ASGISendCallable) -> None:
    """Refuse a request. A wrong key usually belongs to an earlier leader at the same address, so the peer
    gets the same response as from a load balancer that is not the leader.
    """
    if scope["type"] == "websocket":
        await receive()  # websocket.connect
        await send({"type": "websocket.close", "code": 1008, "reason": "not active, or a wrong key"})
    else:
        headers = [(b"content-length", b"0")]
        await send({"type": "http.response.start", "status": NOT_ACTIVE_STATUS, "headers": headers})
        await send({"type": "http.response.body", "body": b"", "more_body": False})
