"""Lets the dashboard's playground make a replica of the default sample crash, freeze, slow down or fail.

The load balancer sends `PUT /fault/NAME` with the fleet's token. Without that token, the path is as unknown
as any other, so a visitor cannot cause a fault. A fault ends by itself unless the request is repeated.
"""

import asyncio
import hmac
import json
import os
import sys

from hypercorn.typing import (
    ASGIReceiveCallable,
    ASGISendCallable,
    ASGISendEvent,
    HTTPScope,
    Scope,
)
from quart import Quart

FAULTS_BY_PATH = {f"/fault/{name}": name for name in ("none", "crash", "freeze", "slow", "fail")}

FAULT_SECONDS = 10.0
"""How long a fault lasts. A replica can outlive its load balancer, and the next one must find it healthy."""

SLOW_SECONDS = 0.3

PLAYGROUND_QUERY = b"playground"
"""Asks for the replica's name in the header `X-Replica`, because an edited greeting may not contain it."""

_FAILURE_BODY = json.dumps({"message": "<Error> the playground makes this replica fail", "status": "failure"})


def add_fault_injection(app: Quart, server_id: str, token: str) -> None:
    app.asgi_app = FaultInjector(app, server_id, token)  # type: ignore[method-assign]


class FaultInjector:
    """ASGI middleware that applies the current fault to each request."""

    def __init__(self, app: Quart, server_id: str, token: str) -> None:
        self._app = app.asgi_app
        self._server_id = server_id.encode()
        self._authorization = f"Bearer {token}".encode()

        self._fault = "none"
        self._thawed = asyncio.Event()
        self._expiry: asyncio.TimerHandle | None = None

    async def __call__(self, scope: Scope, receive: ASGIReceiveCallable, send: ASGISendCallable) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return

        if self._is_fault_request(scope):
            await _respond(send, 200, "{}")
            self._set_fault(FAULTS_BY_PATH[scope["path"]])
            return

        if scope["query_string"] == PLAYGROUND_QUERY:
            send = self._add_name_header(send)

        # A slow or failing replica passes its heartbeats, so only its requests reveal the fault.
        is_heartbeat = scope["path"] == "/heartbeat"
        if self._fault == "freeze":
            await self._wait_until_thawed()
        elif self._fault == "slow" and not is_heartbeat:
            await asyncio.sleep(SLOW_SECONDS)
        elif self._fault == "fail" and not is_heartbeat:
            await _respond(send, 500, _FAILURE_BODY)
            return

        await self._app(scope, receive, send)

    def _is_fault_request(self, scope: HTTPScope) -> bool:
        if scope["method"] != "PUT" or scope["path"] not in FAULTS_BY_PATH:
            return False

        authorization = dict(scope["headers"]).get(b"authorization", b"")
        return hmac.compare_digest(authorization, self._authorization)

    def _set_fault(self, fault: str) -> None:
        if fault == "crash":
            print("The playground has crashed this replica.", file=sys.stderr, flush=True)
            os._exit(1)

        self._fault = fault
        if fault == "freeze":
            self._thawed.clear()
        else:
            self._thawed.set()

        if self._expiry is not None:
            self._expiry.cancel()
        if fault != "none":
            self._expiry = asyncio.get_running_loop().call_later(FAULT_SECONDS, self._set_fault, "none")

    async def _wait_until_thawed(self) -> None:
        try:
            await self._thawed.wait()
        except asyncio.CancelledError:
            # The server is stopping. Each request that ended with this error would print a traceback.
            self._set_fault("none")

    def _add_name_header(self, send: ASGISendCallable) -> ASGISendCallable:
        async def send_with_name(event: ASGISendEvent) -> None:
            if event["type"] == "http.response.start":
                event["headers"] = [*event["headers"], (b"x-replica", self._server_id)]
            await send(event)

        return send_with_name


async def _respond(send: ASGISendCallable, status: int, text: str) -> None:
    body = text.encode()
    headers = [(b"content-type", b"application/json"), (b"content-length", b"%d" % len(body))]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body, "more_body": False})
