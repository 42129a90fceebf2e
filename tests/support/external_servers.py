"""An external server on loopback, with or without TLS."""

import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trustme
from aiohttp import web

CA = trustme.CA()
CERTIFICATE = CA.issue_cert("localhost")
CA_TEXT = CA.cert_pem.bytes().decode()


async def respond(request: web.Request) -> web.StreamResponse:
    if request.path == "/socket":
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        async for message in socket:
            await socket.send_str(message.data)
        return socket
    seen = {name: request.headers.get(name) for name in ("Host", "X-Forwarded-Host", "X-Added")}
    return web.json_response({**seen, "scheme": request.scheme, "length": len(await request.read())})


@asynccontextmanager
async def run_server(
    *, tls: bool, names: list[str | None] | None = None, context: ssl.SSLContext | None = None
) -> AsyncIterator[int]:
    """Run a server and yield its port. `names` receives the server name of each TLS handshake."""
    if context is None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        CERTIFICATE.configure_cert(context)
    context.sni_callback = lambda _socket, name, _context: None if names is None else names.append(name)
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", respond)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context if tls else None).start()
        yield runner.addresses[0][1]
    finally:
        await runner.cleanup()
