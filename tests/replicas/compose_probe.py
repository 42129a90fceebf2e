"""A service that shows what survives in a Compose project. The arguments are its ports.

`POST /NAME` creates that file in each directory below `/files`, and `GET /` lists them all. `POST /exit`
ends the program, and `POST /degrade` creates `/tmp/degraded`, for a health check to find.
`/via/HOST:PORT/PATH` passes a request on. Port 22 greets first, as SSH does, and echoes.
"""

import json
import os
import signal
import socket
import sys
import threading
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from socketserver import StreamRequestHandler

FILES = Path("/files")
RELEASE = os.environ.get("RELEASE", "")


class HttpHandler(BaseHTTPRequestHandler):
    def respond(self) -> None:
        status, body = self.forward() if self.path.startswith("/via/") else self.use_files()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def forward(self) -> tuple[int, bytes]:
        address, _, path = self.path.removeprefix("/via/").partition("/")
        connection = HTTPConnection(address, timeout=10)
        try:
            connection.request(self.command, f"/{path}")
            response = connection.getresponse()
            return response.status, response.read()
        except (OSError, HTTPException) as error:
            return 502, str(error).encode()
        finally:
            connection.close()

    def use_files(self) -> tuple[int, bytes]:
        if self.path == "/exit":
            os._exit(1)
        if self.path == "/degrade":
            Path("/tmp/degraded").touch()
        elif self.command == "POST":
            create_files(self.path.removeprefix("/"))
        files = [str(file.relative_to(FILES)) for file in FILES.glob("*/*")]
        return 200, json.dumps(
            {"release": RELEASE, "hostname": socket.gethostname(), "files": files}
        ).encode()

    do_GET = do_POST = respond  # noqa: N815


class GreetingHandler(StreamRequestHandler):
    def handle(self) -> None:
        self.wfile.write(f"{RELEASE}\n".encode())
        self.wfile.write(self.rfile.read())


def create_files(name: str) -> None:
    for directory in FILES.iterdir():
        (directory / name).touch()


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    print(f"release {RELEASE} has started", flush=True)
    if (FILES / "bind").exists():
        with (FILES / "bind/starts").open("a") as starts:
            print(RELEASE, file=starts)
    socket.getfqdn = str  # type: ignore[assignment]  # Each server would wait for a reverse lookup.
    servers = [
        ThreadingHTTPServer(("", port), GreetingHandler if port == 22 else HttpHandler)
        for port in map(int, sys.argv[1:])
    ]
    for server in servers:
        threading.Thread(target=server.serve_forever).start()
    signal.pause()


if __name__ == "__main__":
    main()
