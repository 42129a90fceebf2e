"""The programs of a small Compose project. The first argument selects one.

`store` keeps rows in SQLite, and `web` passes requests for rows on to it. The file `release` next to this one
names the version, and makes `web` or `migrate` fail if it says so.
"""

import json
import os
import signal
import sqlite3
import sys
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.request import Request, urlopen


class Handler(BaseHTTPRequestHandler):
    """`POST /rows/TEXT` adds a row, and `GET /rows` lists all. Any other path describes the version."""

    def respond(self) -> None:
        if not self.path.startswith("/rows"):
            body = json.dumps({"release": read_release(), "secret": os.environ.get("SECRET")}).encode()
        elif sys.argv[1] == "web":
            with urlopen(Request(f"http://db:8000{self.path}", method=self.command)) as response:
                body = response.read()
        else:
            with closing(sqlite3.connect("/data/rows.db")) as database, database:
                database.execute("CREATE TABLE IF NOT EXISTS rows (text)")
                if self.command == "POST":
                    database.execute("INSERT INTO rows VALUES (?)", [self.path.removeprefix("/rows/")])
                body = json.dumps([text for (text,) in database.execute("SELECT text FROM rows")]).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = respond  # noqa: N815


def read_release() -> str:
    return Path(__file__).with_name("release").read_text()


def main() -> None:
    program = sys.argv[1]
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    if read_release() == f"{program} fails":
        sys.exit(f"{program} is broken")
    if program == "worker":
        signal.pause()
    elif program != "migrate":
        HTTPServer(("", 8000), Handler).serve_forever()


if __name__ == "__main__":
    main()
