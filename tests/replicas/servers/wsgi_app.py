"""The application for WSGI servers. Like Django, it reads only as much as `Content-Length` announces."""

import os
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

__all__ = ["DEBUG", "SECRET_KEY", "WSGI_APPLICATION", "application", "create_app"]

JOURNAL = Path(os.environ["JOURNAL"])
STREAM_HEADERS = [("Content-Type", "text/event-stream"), ("X-Accel-Buffering", "no")]


def receive_upload(environ: dict[str, Any]) -> bytes:
    entry = JOURNAL / environ["QUERY_STRING"]
    entry.touch()

    try:
        size = len(environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0)))
    except OSError:
        entry.write_text("error")
        raise

    entry.write_text(str(size))
    return b"%d" % size


def generate_events(signal: Path) -> Iterator[bytes]:
    yield b"data: 1\n\n"
    while JOURNAL.exists() and not signal.exists():
        time.sleep(0.05)
    yield b"data: 2\n\n"


def application(environ: dict[str, Any], start_response: Callable[..., object]) -> Iterable[bytes]:
    path = environ["PATH_INFO"]
    if path == "/stream":
        start_response("200 OK", list(STREAM_HEADERS))
        return generate_events(JOURNAL / environ["QUERY_STRING"])

    parts = [b"ok"]
    if path == "/upload":
        parts = [receive_upload(environ)]
    elif path == "/download":
        parts = [bytes(1_000_000)] * 16

    status = "403 Forbidden" if path == "/early" else "200 OK"
    start_response(status, [("Content-Length", str(sum(map(len, parts))))])
    return parts


def create_app() -> Any:
    """Return the application for `flask run`. uWSGI's Python does not have Flask."""
    from flask import Flask

    app = Flask(__name__)
    app.before_request(lambda: application)
    return app


# The module is also the settings for Django's `runserver`.
DEBUG = True
SECRET_KEY = "test"
WSGI_APPLICATION = "wsgi_app.application"
