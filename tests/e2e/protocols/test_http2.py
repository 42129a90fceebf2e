"""HTTP/2 (RFC 9113): malformed and unusual requests, and WebSockets (RFC 8441)."""

import contextlib
import json
import re
import socket
from collections.abc import Iterator

import h2.config
import h2.connection
import h2.errors
import h2.events
import pytest
from wsproto.events import CloseConnection, TextMessage

from loadbalancer.proxy.http2.frames import PREFACE, Http2ErrorCode
from tests.support.clock import ManualClock
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, replica_command
from tests.support.http2_client import (
    POST,
    REQUEST,
    Headers,
    Http2TestClient,
    WebSocket,
    count_replica_requests,
)
from tests.support.proxy import http2_frames as frames
from tests.support.raw import read_all
from tests.support.variants import STREAMING

pytestmark = pytest.mark.conformance


@pytest.fixture(scope="module")
def lb(lane: str) -> Iterator[LoadBalancer]:
    options = ("--lane", lane, "--command", replica_command("scripted"), *STREAMING, "--load-factor", "0")
    with LoadBalancer(*options, replicas=1) as running:
        yield running
    assert "secret" not in str(running.read_log()), "headers must not be logged"


@pytest.fixture(scope="module")
def echoing(lane: str) -> Iterator[LoadBalancer]:
    with LoadBalancer("--lane", lane, "--command", replica_command("websockets_echo"), replicas=1) as running:
        yield running


MALFORMED = {
    "Connection (8.2.2)": [*REQUEST, (b"connection", b"close")],
    "Transfer-Encoding (8.2.2)": [*REQUEST, (b"transfer-encoding", b"chunked")],
    "Upgrade (8.2.2)": [*REQUEST, (b"upgrade", b"h2c")],
    "Keep-Alive (8.2.2)": [*REQUEST, (b"keep-alive", b"5")],
    "Proxy-Connection (8.2.2)": [*REQUEST, (b"proxy-connection", b"close")],
    "another TE (8.2.2)": [*REQUEST, (b"te", b"gzip")],
    "an upper-case name (8.2.1)": [*REQUEST, (b"X-A", b"b")],
    "a line feed in a value (8.2.1)": [*REQUEST, (b"x-a", b"b\nsecret: 1")],
    "NUL in a value (8.2.1)": [*REQUEST, (b"x-a", b"secret\x00")],
    "two hosts (8.3.1)": [*REQUEST, (b"host", b"y")],
    "two lengths (8.1.1)": [*REQUEST, (b"content-length", b"0"), (b"content-length", b"1")],
    "no path (8.3.1)": [REQUEST[0], *REQUEST[2:]],
    "an empty path (8.3.1)": [REQUEST[0], (b":path", b""), *REQUEST[2:]],
    "a path that is none (8.3.1)": [REQUEST[0], (b":path", b"\xff"), *REQUEST[2:]],
    "a control character in the path (8.3.1)": [REQUEST[0], (b":path", b"/a\x01"), *REQUEST[2:]],
    "a method that is none (8.3.1)": [(b":method", b"G\xffT"), *REQUEST[1:]],
}


def test_malformed_request_is_not_forwarded(lb: LoadBalancer) -> None:
    """RFC 9113: the client gets a 400, a stream error or a connection error."""
    before = count_replica_requests(lb)
    for what, headers in MALFORMED.items():
        with Http2TestClient(lb.port) as client:
            assert client.read_response(client.send_request(headers))[0] in (0, 400), what
    assert count_replica_requests(lb) == before


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ([*REQUEST, (b"x-a", b"secret\x01")], 400),
        ([*REQUEST[:3], (b":authority", b"a b")], 400),
        ([(b":method", b"get"), *REQUEST[1:]], 501),
        ([(b":method", b"CONNECT"), (b":authority", b"x:443")], 501),
        ([(b":method", b"CONNECT"), *REQUEST[1:], (b":protocol", b"connect-udp")], 501),
        ([(b":method", b"CONNECT"), *REQUEST[1:], (b":protocol", b"websocket")], 400),
    ],
)
def test_rejects_unsupported_request(lb: LoadBalancer, headers: Headers, status: int) -> None:
    """RFC 9110, sections 5.5, 7.2 and 9.1; RFC 9113, section 8.5; RFC 8441.

    The last request has no `Sec-WebSocket-Version`.
    """
    before = count_replica_requests(lb)
    with Http2TestClient(lb.port) as client:
        assert client.read_response(client.send_request(headers))[0] == status
        assert client.read_response(client.send_request(REQUEST))[0] == 200, "and the connection goes on"
    assert count_replica_requests(lb) == before + 1


@pytest.mark.parametrize(("announced", "sent"), [(b"5", b"hello, more"), (b"50", b"hello")])
def test_content_length_mismatch_closes_connection(lb: LoadBalancer, announced: bytes, sent: bytes) -> None:
    """RFC 9113, section 8.1.1. The replica must not get it as a complete request either."""
    with Http2TestClient(lb.port) as client:
        assert (
            client.read_response(client.send_request([*POST, (b"content-length", announced)], sent))[0] == 0
        )
    eventually(lambda: lb.state()["Server-1"]["in_flight"] == 0, "nothing is in flight")
    assert lb.call("GET", "/").status == 200


def test_adds_host_for_empty_authority(lb: LoadBalancer) -> None:
    """RFC 9113, section 8.3.1; RFC 9112, section 3.2."""
    with Http2TestClient(lb.port) as client:
        _, body = client.read_response(client.send_request([*REQUEST[:3], (b":authority", b"")]))
    assert "host: 127.0.0.1:" in json.loads(body)["raw"].lower()


def test_discards_body_after_early_response(lb: LoadBalancer) -> None:
    """RFC 9113, section 8.1."""
    rejection = b"HTTP/1.1 413 Content Too Large\r\nContent-Length: 5\r\n\r\nlarge".hex().encode()
    with Http2TestClient(lb.port) as client:
        stream = client.send_request(
            [*POST, (b"x-when", b"at-once"), (b"x-say", rejection)], b"x" * 9_000, ends=False
        )
        client.protocol.send_data(stream, b"x" * 9_000)
        client.protocol.send_data(stream, b"x" * 9_000, end_stream=True)
        client.flush()
        assert client.read_response(stream) == (413, b"large")
        assert client.read_response(client.send_request(REQUEST))[0] == 200


def test_early_response_ends_with_no_error_reset(lb: LoadBalancer) -> None:
    """RFC 9113, section 8.1: RST_STREAM with NO_ERROR follows the complete response."""
    rejection = b"HTTP/1.1 413 Content Too Large\r\nContent-Length: 5\r\n\r\nlarge".hex().encode()
    with Http2TestClient(lb.port) as client:
        stream = client.send_request(
            [*POST, (b"x-when", b"at-once"), (b"x-say", rejection)], b"x" * 9_000, ends=False
        )
        assert client.read_response(stream) == (413, b"large")
        reset = client.wait(h2.events.StreamReset, stream=stream)
        assert isinstance(reset, h2.events.StreamReset)
        assert reset.error_code == h2.errors.ErrorCodes.NO_ERROR
        assert client.read_response(client.send_request(REQUEST))[0] == 200


def test_truncated_response_resets_stream(lb: LoadBalancer) -> None:
    """RFC 9113, section 5.4.2: the client must not wait for the rest."""
    half = b"HTTP/1.1 200 OK\r\nContent-Length: 100000\r\n\r\nhalf".hex().encode()
    with Http2TestClient(lb.port) as client:
        stream = client.send_request([*REQUEST, (b"x-say", half), (b"x-then", b"close")])
        client.wait(h2.events.ResponseReceived, stream=stream)
        # Bound the wait by round trips, which a busy machine delays as much as the reset.
        for _ in range(20):
            assert client.read_response(client.send_request(REQUEST))[0] == 200
        ends = [event for event in client.events if getattr(event, "stream_id", None) == stream]
        assert isinstance(ends[-1], h2.events.StreamReset)


def test_sends_100_continue(lb: LoadBalancer) -> None:
    """RFC 9110, section 10.1.1."""
    with Http2TestClient(lb.port) as client:
        stream = client.send_request(
            [*POST, (b"expect", b"100-continue"), (b"content-length", b"5")], ends=False
        )
        client.wait(h2.events.InformationalResponseReceived, stream=stream)
        client.protocol.send_data(stream, b"hello", end_stream=True)
        client.flush()
        assert client.read_response(stream)[0] == 200


def test_priorities_are_ignored(lb: LoadBalancer) -> None:
    """RFC 9113, section 5.3.2. The client sends 2,000 PRIORITY frames."""
    with Http2TestClient(lb.port) as client:
        for stream in range(101, 4101, 2):
            client.protocol.prioritize(stream, weight=16, depends_on=0)
        assert client.read_response(client.send_request(REQUEST))[0] == 200


@pytest.mark.parametrize("kind", ["pings", "settings", "empty frames", "resets"])
def test_frame_flood_closes_connection(lb: LoadBalancer, kind: str) -> None:
    """CVE-2019-9512, CVE-2019-9515, CVE-2019-9518 and CVE-2023-44487."""
    flood = {
        "pings": [frames.frame(frames.PING, payload=bytes(8))] * 3000,
        "settings": [frames.frame(frames.SETTINGS)] * 3000,
        "empty frames": [frames.headers(1, ends=False), *[frames.frame(frames.DATA, 0, 1)] * 3000],
        "resets": [
            frames.headers(number) + frames.frame(frames.RST, 0, number, frames.uint32(8))
            for number in range(1, 6001, 2)
        ],
    }
    with socket.create_connection(("127.0.0.1", lb.port), timeout=WAIT_TIMEOUT) as connection:
        with contextlib.suppress(ConnectionError):
            connection.sendall(PREFACE + frames.frame(frames.SETTINGS) + b"".join(flood[kind]))
        goaway = frames.parse_frames(read_all(connection)).goaway

    # Resets drain the connection, so it may close gracefully before the rest of the flood is read.
    is_drained = kind == "resets" and goaway == Http2ErrorCode.NO_ERROR
    assert is_drained or goaway == Http2ErrorCode.ENHANCE_YOUR_CALM
    eventually(lambda: lb.state()["Server-1"]["in_flight"] == 0, "no request is left")


def test_queued_uploads_do_not_block_connection(lane: str) -> None:
    """Uploads that wait for a replica must not use up the connection's flow-control window."""
    with LoadBalancer("--lane", lane, replicas=0) as lb, Http2TestClient(lb.port) as client:
        message = [REQUEST[0], (b":path", b"/lb/replicas"), *REQUEST[2:], *lb.admin_fields]
        assert client.read_response(client.send_request(message))[0] == 200, "the client knows the window now"
        for _ in range(6):
            stream = client.send_request(POST, ends=False)
            for _ in range(3):
                client.protocol.send_data(stream, bytes(16_000))
            client.flush()
        assert client.read_response(client.send_request(message))[0] == 200


def test_client_that_leaves_early_leaks_no_connection(lb: LoadBalancer) -> None:
    for _ in range(20):
        with Http2TestClient(lb.port) as client:
            client.send_request([(b":method", b"GET"), (b":path", b"/lb/health"), *REQUEST[2:]])

    def open_connections() -> list[str]:
        text = lb.call("GET", "/lb/metrics").body.decode()
        return re.findall(r"^lb_connections\{.*\} ([1-9].*)$", text, re.MULTILINE)

    eventually(lambda: open_connections() == ["1.0"], "only the connection for the metrics is open")


def test_unread_response_uses_little_memory(lane: str) -> None:
    lb = LoadBalancer("--lane", lane, "--idle-timeout", "10", "--command", replica_command("odd"), replicas=1)
    clock = ManualClock(lb)
    with lb, Http2TestClient(lb.port) as client:
        before = lb.peak_memory()
        stream = client.send_request([REQUEST[0], (b":path", b"/download?bytes=300000000"), *REQUEST[2:]])
        client.wait(h2.events.ResponseReceived, stream=stream)
        clock.advance_until(lambda: lb.state()["Server-1"]["in_flight"] == 0, step=0.5)
        assert clock.now >= 10
        assert lb.peak_memory() - before < 50


def test_connection_limit_counts_http2(lane: str) -> None:
    """HTTP/2 connections count toward the same limit as HTTP/1.1 connections, until they close."""
    options = ("--lane", lane, "--command", replica_command("scripted"), "--max-connections", "2")
    with LoadBalancer(*options, replicas=1) as lb:
        with Http2TestClient(lb.port) as first, Http2TestClient(lb.port) as second:
            assert (
                first.read_response(first.send_request(REQUEST))[0]
                == second.read_response(second.send_request(REQUEST))[0]
                == 200
            )
            with socket.create_connection(("127.0.0.1", lb.port), timeout=WAIT_TIMEOUT) as third:
                third.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
                assert b" 503 " in third.recv(1 << 16)
        eventually(lambda: lb.call("GET", "/").status == 200, "a client has its place")


def test_websocket_close_from_client(echoing: LoadBalancer) -> None:
    """RFC 8441, section 5: the stream ends, and the replica gets the code and the reason."""
    with Http2TestClient(echoing.port) as client:
        client.wait_for_settings()
        websocket = WebSocket(client)
        assert [value for name, value in websocket.headers if name == b"set-cookie"] == [
            b"seat=12; Path=/",
            b"row=3",
        ]
        websocket.send(TextMessage("hello"))
        reply = websocket.receive()
        assert isinstance(reply, TextMessage)
        another = WebSocket(client)
        websocket.send(CloseConnection(4321, "bye"))
        closed = websocket.receive()
        assert isinstance(closed, CloseConnection)
        assert closed.code == 4321
        assert websocket.receive() is None
        # Bound the wait by round trips, which a busy machine delays as much as the close.
        for _ in range(50):
            another.send(TextMessage("hello"))
            assert isinstance(another.receive(), TextMessage)
        assert echoing.state()["Server-1"]["in_flight"] == 1, "only the other WebSocket is left"
        another.send(TextMessage("who has closed"))
        message = another.receive()
        assert isinstance(message, TextMessage)
        assert "4321 bye" in message.data.split("\n")


def test_websocket_close_from_replica(echoing: LoadBalancer) -> None:
    """RFC 6455, section 7.1; RFC 8441, section 5."""
    with Http2TestClient(echoing.port) as client:
        client.wait_for_settings()
        websocket = WebSocket(client)
        websocket.send(TextMessage("please close"))
        closed = websocket.receive()
        assert isinstance(closed, CloseConnection)
        assert (closed.code, closed.reason) == (4001, "as you wish")
        websocket.send(closed.response())
        assert websocket.receive() is None
