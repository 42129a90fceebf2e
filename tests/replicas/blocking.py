"""A WSGI application that serves one request at a time, standalone or in gunicorn.

`/slow?SECONDS` takes that many seconds. `/until?FILE` appends a line to the file and blocks until the file is
removed. `/events?FILE` streams events for as long as the file exists. `/hang` never returns, and ignores
SIGTERM.
"""

import os
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any
from wsgiref.simple_server import WSGIServer, make_server


def send_events(path: Path) -> Iterator[bytes]:
    while path.exists():
        yield b"data: more\n\n"
        time.sleep(0.05)
    yield b"data: end\n\n"


def app(environ: dict[str, Any], start_response: Callable[..., object]) -> Iterable[bytes]:
    name, query = os.environ["HOSTNAME"], environ["QUERY_STRING"]
    environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
    if environ["PATH_INFO"] == "/events":
        start_response("200 OK", [("Content-Type", "text/event-stream")])
        return send_events(Path(query))

    if environ["PATH_INFO"] == "/slow":
        time.sleep(float(query))
    elif environ["PATH_INFO"] == "/hang":
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        signal.pause()
    elif environ["PATH_INFO"] == "/until":
        with Path(query).open("a") as file:
            print(name, file=file)
        while Path(query).exists():
            time.sleep(0.02)
    start_response("200 OK", [("Content-Length", str(len(name)))])
    return [name.encode()]


if __name__ == "__main__":
    WSGIServer.request_queue_size = 1000
    make_server(os.environ.get("HOST", "127.0.0.1"), int(os.environ["PORT"]), app).serve_forever()
