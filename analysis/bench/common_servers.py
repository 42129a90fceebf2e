"""Serves one small page with a common server, in its default configuration.

Run it as `python common_servers.py NAME`, with the port in `PORT`. It imports nothing from this project, so
that it also runs in a plain Python image.
"""

import asyncio
import os
import runpy
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, cast

HOST = os.environ.get("BENCH_HOST", "127.0.0.1")

LOGGED_PATH = "/logged"
"""The path for which the server `minimal` prints a line like Uvicorn's. It is silent for all others."""


class _MinimalProtocol(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        if data.startswith(f"GET {LOGGED_PATH}".encode()):
            os.write(1, f'INFO:     127.0.0.1:54321 - "GET {LOGGED_PATH} HTTP/1.1" 200 OK\n'.encode())
        self._transport.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")


class _PageHandler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"ok")


async def _serve_minimal(port: int) -> None:
    server = await asyncio.get_running_loop().create_server(_MinimalProtocol, HOST, port)
    await server.serve_forever()


async def _asgi_app(_scope: Any, _receive: Any, send: Any) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
    await send({"type": "http.response.body", "body": b"ok"})


def create_flask_app() -> Any:
    """Return a Flask application that has the same page at every path."""
    import flask

    app = flask.Flask(__name__)
    app.add_url_rule("/<path:_path>", "page", lambda _path: "ok")
    return app


def serve(name: str, port: int) -> None:
    """Run the server `name` until the process is stopped."""
    if name == "minimal":
        asyncio.run(_serve_minimal(port))
    elif name == "http.server":
        ThreadingHTTPServer((HOST, port), _PageHandler).serve_forever()
    elif name == "Flask":
        create_flask_app().run(HOST, port)
    elif name == "gunicorn":
        sys.argv[1:] = ["--bind", f"{HOST}:{port}", f"{Path(__file__).stem}:create_flask_app()"]
        runpy.run_module("gunicorn", run_name="__main__")
    elif name == "Uvicorn":
        import uvicorn

        uvicorn.run(_asgi_app, host=HOST, port=port, lifespan="off")
    else:
        sys.exit(f"There is no server named {name!r}.")


if __name__ == "__main__":
    serve(sys.argv[1], int(os.environ["PORT"]))
