"""A server that keeps files in the folder DATA, and crashes on request.

It creates a file that is named after its RELEASE. With WAIT_FOR, it listens only once that file exists.

    GET /          the release, an ID of this run, and the names of the files
    POST /crash    exits at once
    POST /NAME     creates a file
"""

import json
import os
import signal
import time
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

DATA = Path(os.environ["DATA"])
RUN = uuid.uuid4().hex


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        files = sorted(path.name for path in DATA.iterdir())
        self.respond({"release": os.environ["RELEASE"], "run": RUN, "files": files})

    def do_POST(self):
        if self.path == "/crash":
            os._exit(9)
        (DATA / self.path[1:]).touch()
        self.respond({})

    def respond(self, document):
        body = json.dumps(document).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
(DATA / os.environ["RELEASE"]).touch()
while not (DATA / os.environ.get("WAIT_FOR", "")).exists():
    time.sleep(0.1)

ThreadingHTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
