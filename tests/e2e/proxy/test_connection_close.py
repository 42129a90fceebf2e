"""How connections end (RFC 9112, section 9): half-closed, early, refused, stale, or by a crash.

A client that still reads gets its answers. A request that must not be repeated is not sent again.
"""

import contextlib
import json
import os
import signal
import socket
import urllib.request
from collections.abc import Iterator

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.clock import ManualClock
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, replica_command
from tests.support.raw import (
    CLOSING_GET,
    GET,
    check_slow_downloads,
    connect,
    parse_statuses,
    parse_targets,
    read_all,
    read_until,
    send_and_read_all,
)


@pytest.fixture(scope="module")
def lb(lane: str) -> Iterator[LoadBalancer]:
    options = (
        "--lane",
        lane,
        "--command",
        replica_command("odd"),
        "--max-body",
        "30000000",
        "--load-factor",
        "0",
        "--half-close",
    )
    with LoadBalancer(*options, replicas=1) as running:
        yield running
    running.assert_not_logged(LogCode.INTERNAL_ERROR)


@pytest.fixture(scope="module")
def pair(lane: str) -> Iterator[LoadBalancer]:
    """Run two replicas that break off answers on request, and that are not ejected for it."""
    options = (
        "--lane",
        lane,
        "--command",
        replica_command("odd"),
        "--policy",
        "round-robin",
        "--eject-after",
        "0",
    )
    with LoadBalancer(*options, replicas=2) as running:
        yield running


# -- a client that has half-closed: section 9.6 --------------------------------------------------------

POST = b"POST /p HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhello"
CHUNKS = b"POST /c HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n"
SLOW = b"GET /slow?seconds=0.2 HTTP/1.1\r\nHost: x\r\n\r\n"


@pytest.mark.parametrize(
    ("data", "count"),
    [(GET, 1), (SLOW, 1), (POST + SLOW + CHUNKS + GET, 4)],
    ids=["usual", "slow", "pipelined"],
)
def test_half_closed_client_gets_responses(lb: LoadBalancer, data: bytes, count: int) -> None:
    with connect(lb) as connection:
        connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)
        assert parse_statuses(read_all(connection)) == [200] * count


@pytest.mark.parametrize("data", [GET + GET[:12], GET + POST[:-2]], ids=["half a head", "half a body"])
def test_ignores_partial_request_before_close(lb: LoadBalancer, data: bytes) -> None:
    with connect(lb) as connection:
        connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)
        assert parse_targets(read_all(connection)) == ["/x"]


# -- refusals: section 9.6 -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("head", "status"),
    [
        (b"POST /x HTTP/1.1\r\nHost: x\r\nContent-Length: 40000000\r\n\r\n", 413),
        (b"CONNECT x:443 HTTP/1.1\r\nHost: x\r\nContent-Length: 3000000\r\n\r\n", 501),
    ],
)
def test_rejection_is_readable_during_upload(lb: LoadBalancer, head: bytes, status: int) -> None:
    with connect(lb) as connection:
        connection.sendall(head)
        connection.sendall(b"x" * 3_000_000)
        response = read_all(connection)
    assert parse_statuses(response) == [status]
    assert b'"status": "failure"' in response


def test_responds_503_during_upload(lane: str) -> None:
    with (
        LoadBalancer("--lane", lane, "--queue-timeout", "0", replicas=0) as empty,
        connect(empty) as connection,
    ):
        connection.sendall(b"POST /x HTTP/1.1\r\nHost: x\r\nContent-Length: 3000000\r\n\r\n")
        connection.sendall(bytes(3_000_000))
        assert parse_statuses(read_all(connection)) == [503]


# -- a replica that dies during an answer -------------------------------------------------------------


@pytest.mark.parametrize("how", [b"in one packet", b"in parts"])
def test_retries_truncated_short_response(pair: LoadBalancer, how: bytes) -> None:
    request = b"GET /half-on?name=Server-1 HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
    parts = [request] if how == b"in one packet" else [request[:20], request[20:]]
    for _ in range(6):
        response = send_and_read_all(pair, *parts)
        assert parse_statuses(response) == [200]
        assert json.loads(response.partition(b"\r\n\r\n")[2])["hostname"] == "Server-2"


def test_does_not_retry_post(pair: LoadBalancer) -> None:
    """RFC 9110, section 9.2.2: a proxy must not retry a request that is not idempotent."""
    post = (
        b"POST /half-on?name=Server-1 HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
    )
    assert sorted(parse_statuses(send_and_read_all(pair, post))[0] for _ in range(6)) == [200] * 3 + [502] * 3


def test_reroutes_pending_connects_when_replica_is_down() -> None:
    """Of 100 clients, half are sent to a stopped process, where connections hang."""
    longest = 3600.0  # A request that waited for its connect timeout would never be answered in this test.
    beats = ("--heartbeat-interval", "0.3", "--stop-timeout", "0.3", "--queue-timeout", f"{longest:g}")
    options = (
        "--policy",
        "round-robin",
        "--connect-timeout",
        f"{longest:g}",
        "--command",
        replica_command("odd"),
    )
    with LoadBalancer(*beats, *options, replicas=2) as lb:
        stopped = lb.pid("Server-1")
        mark = lb.mark()
        host, _, port = lb.state()["Server-1"]["address"].partition(":")
        urllib.request.urlopen(f"http://{host}:{port}/narrow", timeout=WAIT_TIMEOUT).close()
        os.kill(stopped, signal.SIGSTOP)
        connections = [connect(lb) for _ in range(100)]
        for connection in connections:
            connection.sendall(CLOSING_GET)
        lb.wait_for(LogCode.REPLICA_DOWN, after=mark, replica="Server-1")
        responses = [read_all(connection) for connection in connections]
        for connection in connections:
            connection.close()
    assert [parse_statuses(response) for response in responses] == [[200]] * 100


# -- streams that may be silent -------------------------------------------------------------------------


def test_closes_stream_after_client_leaves(lb: LoadBalancer) -> None:
    with connect(lb) as connection:
        connection.sendall(b"GET /events?id=left HTTP/1.1\r\nHost: x\r\n\r\n")
        read_until(connection, b"data: tick")
        connection.shutdown(socket.SHUT_WR)
        with contextlib.suppress(ConnectionResetError):
            read_all(connection)
    eventually(lambda: "/events left alone left" in lb.call("GET", "/log").json, "the replica has noticed")


def test_slow_client_gets_complete_last_response(lane: str) -> None:
    with LoadBalancer("--lane", lane, "--command", replica_command("odd"), replicas=1) as running:

        def connect_narrowly() -> socket.socket:
            narrow = socket.socket()
            narrow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
            narrow.settimeout(WAIT_TIMEOUT)
            narrow.connect(("127.0.0.1", running.port))
            return narrow

        check_slow_downloads(connect_narrowly, range(3_600_000, 4_600_000, 100_000))


DOWNLOAD_BYTES = 4_500_000


BYTES_PER_SECOND = 500_000
"""Bytes a second."""


def test_steady_client_does_not_time_out(lane: str) -> None:
    """By default the kernel reports room when a third of its queue is free. That takes too long here."""
    lb = LoadBalancer(
        "--lane", lane, "--idle-timeout", "1.6", "--command", replica_command("odd"), replicas=1
    )
    clock = ManualClock(lb)
    with lb, socket.socket() as narrow:
        narrow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 12)
        narrow.settimeout(WAIT_TIMEOUT)
        narrow.connect(("127.0.0.1", lb.port))
        narrow.sendall(
            b"GET /download?bytes=%d HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n" % DOWNLOAD_BYTES
        )
        received = 0
        while data := narrow.recv(1 << 13):
            received += len(data)
            if received / BYTES_PER_SECOND > clock.now + 0.2:
                clock.advance(0.2)
    assert received > DOWNLOAD_BYTES
