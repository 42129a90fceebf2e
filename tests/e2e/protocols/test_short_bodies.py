"""Bodies of unknown length: a short one is forwarded with Content-Length, and others are chunked.

Applications that rely on Content-Length (WSGI, CGI) treat a chunked form as empty.
"""

import json
from collections.abc import Iterator

import pytest

from tests.support.harness import LoadBalancer, eventually, replica_command
from tests.support.http2_client import POST, Http2TestClient, count_replica_requests
from tests.support.raw import connect, read_until
from tests.support.variants import STREAMING

CHUNKED = b"POST /x HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"


@pytest.fixture(scope="module")
def lb(lane: str) -> Iterator[LoadBalancer]:
    with LoadBalancer(
        "--lane", lane, "--command", replica_command("scripted"), *STREAMING, replicas=1
    ) as running:
        yield running


def parse_framing(echo: bytes) -> tuple[int, list[str]]:
    """Return the body length that the replica read, and the framing headers that it received."""
    facts = json.loads(echo)
    lines = facts["raw"].lower().split("\r\n")
    return facts["length"], [line for line in lines if line.startswith(("content-length", "transfer-"))]


@pytest.mark.parametrize("body", [b"name=Ann", b"x" * 16_000, b""])
def test_short_body_gets_content_length(lb: LoadBalancer, body: bytes) -> None:
    size = len(body)
    possible = [(size, [f"content-length: {size}"]), *([] if body else [(0, [])])]
    with Http2TestClient(lb.port) as client:
        _, echo = client.read_response(client.send_request(POST, body))
    assert parse_framing(echo) in possible
    with connect(lb) as connection:
        chunks = b"%x\r\n%b\r\n0\r\n\r\n" % (size, body) if body else b"0\r\n\r\n"
        connection.sendall(CHUNKED + chunks)
        response = read_until(connection, b"}")
    assert parse_framing(response.partition(b"\r\n\r\n")[2]) in possible


def test_slow_body_is_streamed_chunked(lb: LoadBalancer) -> None:
    before = count_replica_requests(lb)
    with Http2TestClient(lb.port) as client:
        stream = client.send_request(POST, b"name", ends=False)
        eventually(lambda: count_replica_requests(lb) > before, "the replica has the request before its end")
        client.protocol.send_data(stream, b"=Ann", end_stream=True)
        client.flush()
        _, echo = client.read_response(stream)
    assert parse_framing(echo) == (8, ["transfer-encoding: chunked"])
    with connect(lb) as connection:
        connection.sendall(CHUNKED + b"4\r\nname\r\n")
        eventually(
            lambda: count_replica_requests(lb) > before + 1, "the replica has the request before its end"
        )
        connection.sendall(b"4\r\n=Ann\r\n0\r\n\r\n")
        response = read_until(connection, b"}")
    assert parse_framing(response.partition(b"\r\n\r\n")[2]) == (8, ["transfer-encoding: chunked"])
