"""The bookings service on SQLite, used through its interactive client."""

import os
import socket
import subprocess
import sys
from pathlib import Path

from tests.support.harness import WAIT_TIMEOUT, eventually, free_port, request


def test_interactive_client_runs_commands(tmp_path: Path) -> None:
    sqlite = f"sqlite:///{tmp_path}/bookings.sqlite3"
    port = free_port()
    node = subprocess.Popen(
        [sys.executable, "-m", "server", "bookings"],
        env={**os.environ, "DATABASE_URL": sqlite, "PORT": str(port), "SERVER_ID": "Server-1"},
        stderr=subprocess.DEVNULL,
    )

    def ready() -> bool:
        try:
            return request(port, "GET", "/heartbeat").status == 200
        except OSError:
            return False

    try:
        eventually(ready, "the node is ready")
        lines = ["nonsense", "offer", "f1", "Flight", "5", "99.5", "offers"]
        lines += ["book", "f1", "2", "Ada", "ada@x.org", *[""] * 11, "mine", "ada@x.org", "ids", "exit"]
        result = subprocess.run(
            [sys.executable, "-m", "analysis", "client", "bookings", "--url", f"http://127.0.0.1:{port}"],
            input="\n".join(lines) + "\n",
            capture_output=True,
            text=True,
            timeout=60,
        )
    finally:
        node.terminate()
        node.wait(WAIT_TIMEOUT)
    assert result.returncode == 1, result.stderr  # The first command is unknown.
    assert result.stdout.startswith("Hello. This is audacious fantastical Comet. Let's go!")
    for part in ("'nonsense'", '"left": 5', '"state": "held"', "offer=f1  seats=2  state=held"):
        assert part in result.stdout


def test_interactive_client_reports_unreachable_server() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))  # Reserve a port without listening on it.
        url = f"http://127.0.0.1:{taken.getsockname()[1]}"
        result = subprocess.run(
            [sys.executable, "-m", "analysis", "client", "bookings", "--url", url],
            input="offers\nexit\n",
            capture_output=True,
            text=True,
            timeout=60,
        )
    assert result.returncode == 1
    assert result.stdout.count(url) == 2
    assert "Traceback" not in result.stderr
