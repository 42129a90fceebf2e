"""A chunked body gets 413 as soon as it exceeds the limit, so a client cannot fill the memory.

Versions of Quart differ in this, so `make test-unlocked` runs this file too.
"""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from loadbalancer.admin.common.body_limits import MAX_BODY_BYTES
from server.bookings import app as bookings
from server.replicated import web as replicated
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, free_port, request


def send_unfinished_body(port: int, path: str, limit: int, lines: bytes = b"") -> bytes:
    """Send an oversized body without its last chunk, and return the status of the response."""
    chunk = b"x" * (limit + 1)
    head = f"PUT {path} HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n".encode()
    with socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT) as client:
        client.sendall(head + b"%b\r\n%x\r\n%b\r\n" % (lines, len(chunk), chunk))
        return client.recv(1000).split()[1]


def test_admin_api(lane: str) -> None:
    with LoadBalancer("--lane", lane, replicas=0) as lb:
        assert send_unfinished_body(lb.port, "/lb/deploy", MAX_BODY_BYTES, lb.admin_header_lines) == b"413"


@pytest.mark.parametrize(
    ("service", "path", "limit"),
    [
        ("ratings", "/ratings/a/b", replicated.MAX_BODY_BYTES),
        ("bookings", "/offers/a", bookings.MAX_BODY_BYTES),
    ],
)
def test_sample_service(tmp_path: Path, service: str, path: str, limit: int) -> None:
    def is_ready() -> bool:
        try:
            return request(port, "GET", "/heartbeat").status == 200
        except OSError:
            return False

    port = free_port()
    env = {**os.environ, "PORT": str(port), "DATABASE_URL": f"sqlite:///{tmp_path}/bookings.db"}
    with subprocess.Popen([sys.executable, "-m", "server", service], env=env) as replica:
        try:
            eventually(is_ready, f"{service} is ready")
            assert send_unfinished_body(port, path, limit) == b"413"
        finally:
            replica.terminate()
    assert replica.returncode == 0
