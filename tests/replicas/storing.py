"""Stores each POST as a file, and serves it. It refuses to start beside `server.pid` or `broken.json`."""

import os
import signal
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        file = Path(self.path[1:])
        self.send_response(200 if file.is_file() or self.path in ("/", "/heartbeat") else 404)
        self.end_headers()
        self.wfile.write(file.read_bytes() if file.is_file() else b"")

    def do_POST(self):
        file = Path(self.path[1:])
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(201)
        self.end_headers()


os.makedirs("/srv/site", exist_ok=True)
os.chdir("/srv/site")
if os.path.exists("server.pid") or os.path.exists("broken.json"):
    raise SystemExit("cannot start")

signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
ThreadingHTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
