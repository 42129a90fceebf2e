"""A site whose variable FAULT names the path that raises an exception.

Each response names that variable and identifies the process. With the argument `worker`, the program
serves nothing, and crashes after three seconds if FAULT is `worker`.
"""

import os
import signal
import sys
import time
import traceback
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

FAULT = os.environ["FAULT"]
BODY = f"{FAULT} {os.urandom(8).hex()}".encode()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response_only(500 if self.path == FAULT else 200)
        self.send_header("Content-Length", str(len(BODY)))
        self.end_headers()
        self.wfile.write(BODY)
        if self.path == FAULT:
            traceback.print_exception(KeyError("STRIPE_KEY"))


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    if sys.argv[1] == "web":
        address = os.environ.get("HOST", "127.0.0.1"), int(os.environ["PORT"])
        ThreadingHTTPServer(address, Handler).serve_forever()
    elif FAULT == "worker":
        time.sleep(3)
        sys.exit("the queue is unknown")
    else:
        signal.pause()


if __name__ == "__main__":
    main()
