"""`python -m server` speaks HTTP/1.1 and h2c on one port, prints its address, and stops cleanly."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import h2.connection
import h2.events
import pytest

from tests.support.harness import WAIT_TIMEOUT, eventually, free_port, request
from tests.support.http2_client import Http2TestClient

HOME = [(b":method", b"GET"), (b":path", b"/home"), (b":scheme", b"http"), (b":authority", b"x")]
GREETING = b"Hello from Server: S1"


@contextmanager
def run_replica(port: int, **variables: str) -> Iterator[subprocess.Popen[str]]:
    def is_ready() -> bool:
        try:
            return request(port, "GET", "/heartbeat").status == 200
        except OSError:
            return False

    env = {**os.environ, "PORT": str(port), "SERVER_ID": "S1", **variables}
    command = [sys.executable, "-m", "server"]
    with subprocess.Popen(command, env=env, stderr=subprocess.PIPE, text=True) as replica:
        try:
            eventually(is_ready, "the replica is ready")
            yield replica
        finally:
            replica.kill()


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    port = free_port()
    with run_replica(port):
        yield port


def read_http2_body(client: socket.socket, protocol: h2.connection.H2Connection, data: bytes = b"") -> bytes:
    while True:
        for event in protocol.receive_data(data):
            if isinstance(event, h2.events.DataReceived):
                return event.data
        data = client.recv(65536)
        assert data, "the replica closed the connection"


def test_serves_both_protocols(port: int) -> None:
    assert GREETING in request(port, "GET", "/home").body

    with Http2TestClient(port) as client:
        for stream in [client.send_request(HOME) for _ in range(3)]:
            status, body = client.read_response(stream)
            assert status == 200
            assert GREETING in body


def test_responses_with_and_without_a_request_body(port: int) -> None:
    home = request(port, "GET", "/home")
    assert home.body == b'{"message":"Hello from Server: S1","status":"successful"}\n'
    assert home.headers["Content-Type"] == "application/json"

    assert request(port, "GET", "/home", {"unread": "x" * 1000}).body == home.body
    assert request(port, "POST", "/other", {"unread": "x" * 1000}).status == 400


def test_the_preface_may_arrive_in_pieces(port: int) -> None:
    protocol = h2.connection.H2Connection()
    protocol.initiate_connection()
    protocol.send_headers(1, HOME, end_stream=True)
    data = protocol.data_to_send()

    with socket.create_connection(("127.0.0.1", port), timeout=WAIT_TIMEOUT) as client:
        client.sendall(data[:1])
        request(port, "GET", "/heartbeat")  # The replica has read that byte when it responds.
        client.sendall(data[1:])
        assert GREETING in read_http2_body(client, protocol)


def test_upgrades_to_http2(port: int) -> None:
    protocol = h2.connection.H2Connection()
    settings = protocol.initiate_upgrade_connection()
    assert settings is not None
    upgrade = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: %b\r\n" % settings

    with socket.create_connection(("127.0.0.1", port), timeout=WAIT_TIMEOUT) as client:
        client.sendall(b"GET /home HTTP/1.1\r\nHost: x\r\n%b\r\n" % upgrade)
        head, _, rest = client.recv(65536).partition(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 101")

        client.sendall(protocol.data_to_send())
        assert GREETING in read_http2_body(client, protocol, rest)


@pytest.mark.parametrize("is_managed", [False, True], ids=["by hand", "managed"])
def test_prints_only_its_address_and_stops_with_an_open_connection(is_managed: bool) -> None:
    port = free_port()
    variables = {"SERVER_VERSION": "1"} if is_managed else {}

    with run_replica(port, **variables) as replica, Http2TestClient(port) as client:
        client.read_response(client.send_request(HOME))
        replica.terminate()
        _, output = replica.communicate(timeout=WAIT_TIMEOUT)

    assert replica.returncode == 0
    assert output == ("" if is_managed else f"S1 serves on http://127.0.0.1:{port}\n")
