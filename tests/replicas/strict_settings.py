"""A site whose page fails unless the request has passed the settings of this very version.

The page expects the path in the variable PAGE, and a header `X-Version` that equals the variable VERSION.
"""

import os
import signal
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

VERSION = os.environ["VERSION"]


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        is_expected = (self.path, self.headers["X-Version"]) == (os.environ["PAGE"], VERSION)
        self.send_response_only(500 if self.path.endswith("/page") and not is_expected else 200)
        self.send_header("Content-Length", str(len(VERSION)))
        self.end_headers()
        self.wfile.write(VERSION.encode())


def main() -> None:
    if VERSION == "broken":
        sys.exit("this version cannot start")

    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    ThreadingHTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()


if __name__ == "__main__":
    main()
