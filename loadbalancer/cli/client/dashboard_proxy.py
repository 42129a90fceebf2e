"""Serves the dashboard of any admin API on a loopback port, for the user's browser.

Every local user and every web page can connect to such a port. The proxy therefore accepts only requests for
a secret host name below `.localhost`, which browsers resolve by themselves (RFC 6761, section 6.3). A cookie
would be no secret, because browsers send it to all ports of a host.
"""

import errno
import hmac
import socket
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from http import HTTPStatus

from aiohttp import web

from loadbalancer.cli.client.connection import AdminConnection
from loadbalancer.cli.errors import CommandError
from loadbalancer.util.clock_and_random import new_token

_REQUEST_HEADERS = ("Accept", "Content-Type", "Idempotency-Key", "Last-Event-ID", "Sec-Fetch-Site")

_DROPPED_RESPONSE_HEADERS = {"connection", "content-encoding", "content-length", "transfer-encoding"}
"""These describe the body as it arrived, before aiohttp decoded it."""


@asynccontextmanager
async def serve_dashboard(admin: AdminConnection) -> AsyncIterator[str]:
    """Forward requests to `admin` during a `with` block, and yield the secret origin to open."""
    async with AsyncExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0)))]
        port = listeners[0].getsockname()[1]
        try:
            # Browsers try IPv6 first, so another user who listened there would learn the host name.
            listeners.append(stack.enter_context(socket.create_server(("::1", port), family=socket.AF_INET6)))
        except OSError as error:  # Any other error means that the machine has no IPv6.
            if error.errno == errno.EADDRINUSE:
                raise CommandError(f"another program uses port {port}; run the command again") from None
        host = f"{new_token(16)}.localhost:{port}"

        async def handle(request: web.BaseRequest) -> web.StreamResponse:
            if not hmac.compare_digest(request.host.encode(errors="replace"), host.encode()):
                return _fail(HTTPStatus.FORBIDDEN, "open the address that the command `dashboard` printed")
            return await _forward(request, admin)

        # The event stream never ends by itself, so it is cancelled when either side leaves.
        runner = web.ServerRunner(web.Server(handle, handler_cancellation=True), shutdown_timeout=0.1)
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        for listener in listeners:
            await web.SockSite(runner, listener).start()
        yield f"http://{host}"


async def _forward(request: web.BaseRequest, admin: AdminConnection) -> web.StreamResponse:
    if not request.path.startswith("/lb/") or ".." in request.path.split("/"):
        # Applications may share the port of the admin API, and must get neither this origin nor the token.
        return _fail(HTTPStatus.NOT_FOUND, "the dashboard is at /lb/")
    if request.path == "/lb/session":  # The connection sends the token, so the page need not ask for it.
        return web.json_response({"message": {"required": False, "valid": True}, "status": "successful"})

    headers = {name: request.headers[name] for name in _REQUEST_HEADERS if name in request.headers}
    body = await request.read() or None

    response = web.StreamResponse()
    try:
        async with admin.request(request.method, request.path_qs, headers=headers, data=body) as upstream:
            response.set_status(upstream.status)
            response.headers.update(_select_headers(upstream.headers))
            await response.prepare(request)
            async for chunk in upstream.content.iter_any():
                await response.write(chunk)
    except CommandError as error:
        if not response.prepared:
            return _fail(HTTPStatus.BAD_GATEWAY, error.message)
        if request.transport is not None:  # A truncated body must not look complete.
            request.transport.abort()
    return response


def _select_headers(headers: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in headers.items() if name.lower() not in _DROPPED_RESPONSE_HEADERS}


def _fail(status: HTTPStatus, message: str) -> web.Response:
    return web.json_response({"message": message, "status": "failure"}, status=status)
