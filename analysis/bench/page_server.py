"""The smallest application that `deployments` edits. Each edit puts another text into a copy of `PAGE`."""

import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

PAGE = b"{page}"


class Handler(BaseHTTPRequestHandler):
    """Responds with `PAGE` to every GET request."""

    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(len(PAGE)))
        self.end_headers()
        self.wfile.write(PAGE)


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
