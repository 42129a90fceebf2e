"""Trailers (RFC 9110, section 6.5; RFC 9112, section 7.1.2): which ones pass, and their size limit."""

from collections.abc import Iterator

import pytest

from tests.support.harness import LoadBalancer, eventually, replica_command
from tests.support.raw import (
    CLOSING_GET,
    connect,
    parse_statuses,
    read_until,
    scripted_request,
    send_and_read_all,
    send_ignoring_reset,
)
from tests.support.variants import STREAMING

FORBIDDEN = [
    *("X-Forwarded-For", "X_Forwarded_For", "X-Forwarded-Proto", "Forwarded", "X-Real-IP", "X-Request-Id"),
    *("Host", "Cookie", "Authorization", "Content-Type", "Trailer", "TE", "Expect", "Set-Cookie", "Vary"),
]


@pytest.fixture(scope="module")
def lb() -> Iterator[LoadBalancer]:
    """Run a load balancer whose replica returns the trailers of a request to `/trailing`."""
    with LoadBalancer(
        "--command", replica_command("odd"), *STREAMING, "--max-body", "1000000", replicas=1
    ) as running:
        yield running


@pytest.fixture(scope="module")
def scripted() -> Iterator[LoadBalancer]:
    with LoadBalancer("--command", replica_command("scripted"), *STREAMING, replicas=1) as running:
        yield running


def make_chunked_request(target: str, trailers: bytes) -> bytes:
    head = f"POST {target} HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n"
    return head.encode() + b"5\r\nhello\r\n0\r\n" + trailers + b"\r\n"


def get_forwarded_trailers(lb: LoadBalancer, trailers: bytes) -> list[str]:
    """Send a request with trailers, and return the trailers that the replica received."""
    response = send_and_read_all(lb, make_chunked_request("/trailing", trailers))
    assert parse_statuses(response) == [200]
    return response.partition(b"\r\n\r\n")[2].decode().lower().splitlines()


def test_trailers_of_a_request_pass(lb: LoadBalancer) -> None:
    assert get_forwarded_trailers(lb, b"X-Sum: 5d41\r\nx-sum: again\r\n") == ["x-sum: 5d41", "x-sum: again"]


def test_strips_forbidden_request_trailers(lb: LoadBalancer) -> None:
    """RFC 9110, section 6.5.1 forbids these fields in trailers."""
    forbidden = "".join(f"{name}: 10.0.0.1\r\n" for name in FORBIDDEN)
    assert get_forwarded_trailers(lb, f"{forbidden}X-Sum: 1\r\n".encode()) == ["x-sum: 1"]


@pytest.mark.parametrize("name", [b"Content-Length", b"Transfer-Encoding"])
def test_framing_trailers_are_not_forwarded(lb: LoadBalancer, name: bytes) -> None:
    """Framing fields in trailers (RFC 9112, section 6) are rejected or dropped."""
    response = send_and_read_all(lb, make_chunked_request("/trailing", name + b": 5\r\n"))
    assert parse_statuses(response) == [400] or response.endswith(b"\r\n\r\n")


def test_filters_response_trailers(scripted: LoadBalancer) -> None:
    head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: X-Sum\r\n\r\n"
    scripted_response = (
        head + b"5\r\nhello\r\n0\r\nX-Sum: 1\r\nKeep-Alive: 1\r\nRetry-After: 3\r\nTrailer: y\r\n\r\n"
    )
    response = send_and_read_all(scripted, scripted_request(scripted_response))
    assert response.endswith(b"\r\n\r\n5\r\nhello\r\n0\r\nx-sum: 1\r\nretry-after: 3\r\n\r\n")
    assert b"Trailer: X-Sum" in response.partition(b"\r\n\r\n")[0]


def test_http10_client_gets_no_trailers(scripted: LoadBalancer) -> None:
    """HTTP/1.0 has no chunks (RFC 9112, section 6.1)."""
    scripted_response = (
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\nX-Sum: 1\r\n\r\n"
    )
    response = send_and_read_all(scripted, scripted_request(scripted_response, version=b"1.0", close=False))
    assert response.endswith(b"\r\n\r\nhello")


def test_oversized_trailers_get_431() -> None:
    """`--max-head` also limits trailers, so 22 MB of them are rejected."""
    with LoadBalancer("--command", replica_command("odd"), "--max-body", "1000000", replicas=1) as lb:
        assert parse_statuses(send_and_read_all(lb, CLOSING_GET)) == [200]
        before = lb.peak_memory()
        for line in (b"X: \r\n", b"x" * 1000):
            with connect(lb) as connection:
                send_ignoring_reset(
                    connection, make_chunked_request("/trailing", b"")[:-2] + line * (22_000_000 // len(line))
                )
                assert parse_statuses(read_until(connection, b"\r\n\r\n")) == [431]
        assert lb.peak_memory() - before < 10
        eventually(lambda: lb.state()["Server-1"]["in_flight"] == 0, "the request has ended")
        assert parse_statuses(send_and_read_all(lb, CLOSING_GET)) == [200]


def test_oversized_chunk_extension_gets_431(lb: LoadBalancer) -> None:
    """Chunk extensions: RFC 9112, section 7.1.1."""
    head = b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
    with connect(lb) as connection:
        send_ignoring_reset(connection, head + b"5;" + b"x" * 1_000_000)
        assert parse_statuses(read_until(connection, b"\r\n\r\n")) == [431]
