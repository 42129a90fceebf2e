"""Limits on client requests and connections. Each is tested at the limit and just above it."""

import contextlib
import json
import socket
from collections.abc import Iterator

import pytest

from loadbalancer.api.error_codes import ErrorCode
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, replica_command
from tests.support.messages import find_numbers, parse_error


@pytest.fixture(scope="module")
def lb(lane: str) -> Iterator[LoadBalancer]:
    sizes = ("--max-head", "1024", "--max-headers", "5", "--max-target", "100", "--max-body", "1000")
    with LoadBalancer("--lane", lane, "--command", replica_command("odd"), *sizes, replicas=1) as running:
        yield running


def send_raw(port: int, data: bytes) -> bytes:
    with socket.create_connection(("127.0.0.1", port), timeout=WAIT_TIMEOUT) as connection:
        connection.sendall(data)
        received = b""
        with contextlib.suppress(ConnectionResetError):
            while piece := connection.recv(1 << 16):
                received += piece
        return received


def parse_status(response: bytes) -> int:
    return int(response.split(b" ")[1])


def assert_rejected(response: bytes, expected_status: int, code: ErrorCode, limit: int) -> None:
    assert parse_error(response) == (expected_status, code)
    assert limit in find_numbers(json.loads(response.partition(b"\r\n\r\n")[2])["message"])


def make_request(target: str, *headers: str) -> bytes:
    return "\r\n".join([f"GET {target} HTTP/1.1", "Host: x", "Connection: close", *headers, "", ""]).encode()


def test_target_limit(lb: LoadBalancer) -> None:
    assert parse_status(send_raw(lb.port, make_request("/" + "x" * 99))) == 200
    response = send_raw(lb.port, make_request("/" + "x" * 100))
    assert_rejected(response, 414, ErrorCode.URI_TOO_LONG, 100)


def test_header_count_limit(lb: LoadBalancer) -> None:
    assert parse_status(send_raw(lb.port, make_request("/x", *["A: 1"] * 3))) == 200
    response = send_raw(lb.port, make_request("/x", *["A: 1"] * 4))
    assert_rejected(response, 431, ErrorCode.TOO_MANY_HEADERS, 5)


def test_head_size_limit(lb: LoadBalancer) -> None:
    assert parse_status(send_raw(lb.port, make_request("/x", "A: " + "a" * 900))) == 200
    response = send_raw(lb.port, make_request("/x", "A: " + "a" * 1100))
    assert_rejected(response, 431, ErrorCode.HEADERS_TOO_LARGE, 1024)


@pytest.mark.parametrize(
    "request_",
    [make_request("/" + "x" * 100), make_request("/x", "A: " + "a" * 1100), make_request("/x", "Host: y")],
)
def test_rejected_head_request_has_no_body(lb: LoadBalancer, request_: bytes) -> None:
    assert not send_raw(lb.port, request_).endswith(b"\r\n\r\n")
    response = send_raw(lb.port, request_.replace(b"GET", b"HEAD", 1))
    assert 400 <= parse_status(response) < 500
    assert response.endswith(b"\r\n\r\n")


@pytest.mark.parametrize("chunked", [False, True])
def test_body_size_limit(lb: LoadBalancer, chunked: bool) -> None:
    def post(size: int) -> bytes:
        head = b"POST /x HTTP/1.1\r\nHost: x\r\nConnection: close\r\n"
        if not chunked:
            return head + b"Content-Length: %d\r\n\r\n%b" % (size, b"x" * size)
        half = size // 2
        pieces = b"".join(b"%x\r\n%b\r\n" % (n, b"x" * n) for n in (half, size - half))
        return head + b"Transfer-Encoding: chunked\r\n\r\n" + pieces + b"0\r\n\r\n"

    assert b'"length": 1000' in send_raw(lb.port, post(1000))
    response = send_raw(lb.port, post(1001))
    assert_rejected(response, 413, ErrorCode.BODY_TOO_LARGE, 1000)
    eventually(lambda: lb.state()["Server-1"]["in_flight"] == 0, "the request has ended")
    assert lb.state()["Server-1"]["state"] == "up"


def test_body_limit_spans_chunks(lb: LoadBalancer) -> None:
    for _ in range(6):  # Five failures would eject the replica, but these do not count.
        with socket.create_connection(("127.0.0.1", lb.port), timeout=WAIT_TIMEOUT) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.sendall(b"PUT /x HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
            response = b""
            with contextlib.suppress(BrokenPipeError, ConnectionResetError):
                for _ in range(11):
                    connection.sendall(b"64\r\n" + b"x" * 100 + b"\r\n")
                response = connection.recv(1 << 16)
            assert not response or parse_status(response) == 413
    eventually(lambda: lb.state()["Server-1"]["in_flight"] == 0, "nothing is in flight")
    assert lb.call("GET", "/x").status == 200
    assert lb.state()["Server-1"]["state"] == "up"


@pytest.mark.parametrize("option", ["--max-connections", "--max-client-connections"])
def test_connection_limit(lane: str, option: str) -> None:
    with (
        LoadBalancer("--lane", lane, option, "3", "--command", replica_command("odd"), replicas=1) as lb,
        contextlib.ExitStack() as held,
    ):
        connections = [
            held.enter_context(socket.create_connection(("127.0.0.1", lb.port), timeout=WAIT_TIMEOUT))
            for _ in range(3)
        ]
        for connection in connections:
            connection.sendall(b"GET /x HTTP/1.1\r\nHost: x\r\n\r\n")
            assert parse_status(connection.recv(1 << 16)) == 200
        with socket.create_connection(("127.0.0.1", lb.port), timeout=WAIT_TIMEOUT) as refused:
            response = refused.recv(1 << 16)
            assert_rejected(response, 503, ErrorCode.TOO_MANY_CONNECTIONS, 3)
            assert (b"127.0.0.1" in response) is (option == "--max-client-connections")
            assert refused.recv(1) == b""
        connections.pop().close()

        def there_is_room_again() -> bool:
            return send_raw(lb.port, make_request("/x")).startswith(b"HTTP/1.1 200")

        eventually(there_is_room_again, "a place is free")
