"""A project that keeps numbered rows in SQLite and a file for each, for tests of backups."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.folders import write_files
from tests.support.harness import HEARTBEAT_TIMEOUT, PYTHON, LoadBalancer, eventually

APP = """
import json, os, signal, sqlite3, sys
from http.server import BaseHTTPRequestHandler, HTTPServer

signal.signal(signal.SIGTERM, lambda *_: os._exit(0))  # The last rows stay in the journal.
os.chdir(sys.argv[1])
os.makedirs("media", exist_ok=True)
db = sqlite3.connect("db.sqlite3", isolation_level=None)
db.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF")
db.execute("CREATE TABLE IF NOT EXISTS notes (number INTEGER PRIMARY KEY)")

class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        number = db.execute("SELECT coalesce(max(number), 0) + 1 FROM notes").fetchone()[0]
        with open(f"media/{number}", "w") as file:
            file.write(str(number))
        db.execute("INSERT INTO notes VALUES (?)", [number])
        self.respond(number)

    def do_GET(self):
        if self.path != "/check":
            return self.respond(None)
        numbers = [row[0] for row in db.execute("SELECT number FROM notes ORDER BY number")]
        has_files = all(open(f"media/{number}").read() == str(number) for number in numbers)
        self.respond([numbers, has_files, db.execute("PRAGMA integrity_check").fetchone()[0]])

    def respond(self, value):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(value).encode())

    def log_message(self, *arguments):
        pass

HTTPServer((sys.argv[2], int(os.environ.get("PORT", 5000))), Handler).serve_forever()
"""

HOST = {"Host": "notes.test"}

_TABLE = f"""
[service.notes]
host = "notes.test"
folder = "."
command = '{PYTHON} -S app.py . 127.0.0.1'
persist = ["db.sqlite3", "media/"]
replicas = 1
heartbeat-timeout = {HEARTBEAT_TIMEOUT}
"""


def write_notes(directory: Path) -> Path:
    return write_files(directory, {"app.py": APP, "lb.toml": _TABLE})


def add_note(lb: LoadBalancer) -> int:
    return int(lb.call("POST", "/", None, HOST).json)


def count_notes(lb: LoadBalancer) -> int:
    """Return the number of rows, after checking that none is missing, lacks its file or is corrupted."""
    numbers, has_files, integrity = lb.call("GET", "/check", None, HOST).json
    assert (numbers, has_files, integrity) == (list(range(1, len(numbers) + 1)), True, "ok")
    return len(numbers)


@dataclass
class Writes:
    """The number of the last acknowledged write, and the statuses of all responses."""

    acknowledged: int = 0
    statuses: set[int] = field(default_factory=set)


@contextmanager
def write_steadily(lb: LoadBalancer) -> Iterator[Writes]:
    """Send one write after another until the end of the block. It begins once some have succeeded."""
    writes = Writes()
    is_over = threading.Event()

    def write() -> None:
        while not is_over.wait(0.01):
            response = lb.call("POST", "/", None, HOST)
            writes.statuses.add(response.status)
            if response.status == 200:
                writes.acknowledged = response.json

    writer = threading.Thread(target=write)
    writer.start()
    try:
        eventually(lambda: writes.acknowledged >= 10, "some writes are acknowledged")
        yield writes
        assert writer.is_alive()
    finally:
        is_over.set()
        writer.join()
