"""The HTTP/1 client state machine: from received bytes to responses."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.errors import UpstreamProtocolError
from loadbalancer.proxy.http1.client import MAX_RESPONSE_HEAD_BYTES, Http1ClientPhase, Http1ClientState
from loadbalancer.proxy.message.response import UNKNOWN_LENGTH, ResponseChunk, ResponseFastPath
from tests.support.assertions import assert_mentions
from tests.support.proxy.messages import responses

IDLE, _, _, TUNNEL, CLOSED = Http1ClientPhase

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n"
SWITCH = b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n"


def awaiting_response(method: str = "GET") -> Http1ClientState:
    side = Http1ClientState("S1")
    side.on_request_sent(method.encode())
    return side


def status(answered: ResponseChunk) -> int:
    assert answered.error is None, answered.error
    return answered.head.info.status if answered.head else 0


def test_reads_consecutive_responses() -> None:
    state = Http1ClientState("S1")
    for _ in range(3):
        state.on_request_sent(b"GET")
        response = state.receive(OK + b"ok")
        assert (status(response), response.body, response.is_complete) == (200, b"ok", True)
        assert state.try_reuse()
        assert state.state is IDLE


@pytest.mark.parametrize("data", [OK + b"ok", SWITCH, b"HTTP/1.1 103 Hint\r\n\r\n" + OK + b"ok"])
def test_reads_response_byte_by_byte(data: bytes) -> None:
    state, statuses, body = awaiting_response(), [], b""
    for byte in data:
        response = state.receive(bytes([byte]))
        statuses += [head.info.status for head in response.informational]
        statuses += [status(response)] if response.head else []
        body += response.body
    assert statuses == [101] if data == SWITCH else statuses[-1:] == [200]
    assert body == (b"" if data == SWITCH else b"ok")


@pytest.mark.parametrize(
    ("head", "method", "length", "kept"),
    [
        (b"200 OK\r\nContent-Length: 7", "GET", 7, True),
        (b"200 OK\r\nContent-Length: 0", "GET", 0, True),
        (b"200 OK\r\nContent-Length: 7", "HEAD", 0, True),
        (b"200 OK\r\nTransfer-Encoding: Chunked", "GET", UNKNOWN_LENGTH, True),
        (b"200 OK\r\nTransfer-Encoding: chunked", "HEAD", 0, False),
        (b"200 OK\r\nX: y", "GET", UNKNOWN_LENGTH, False),
        (b"200 OK\r\nX: y", "HEAD", 0, False),
        (b"204 No Content\r\nContent-Length: 7", "GET", 0, True),
        (b"304 Not Modified\r\nContent-Length: 7", "GET", 0, True),
        (b"304 Not Modified\r\nTransfer-Encoding: chunked", "GET", 0, True),
    ],
)
def test_determines_body_length(head: bytes, method: str, length: int, kept: bool) -> None:
    """RFC 9112, section 6.3."""
    state = awaiting_response(method)
    response = state.receive(b"HTTP/1.1 " + head + b"\r\n\r\n")
    assert status(response)
    assert response.head is not None
    assert response.head.length == length
    assert response.is_complete is (length == 0)
    # Some servers wrongly send a body when a response to HEAD has no length.
    assert state.try_reuse() is kept


@pytest.mark.parametrize(
    "both",
    [b"Content-Length: 9\r\nTransfer-Encoding: chunked", b"Transfer-Encoding: chunked\r\nContent-Length: 9"],
)
def test_chunked_overrides_content_length_and_prevents_reuse(both: bytes) -> None:
    """RFC 9112, section 6.3."""
    state = awaiting_response()
    response = state.receive(b"HTTP/1.1 200 OK\r\n" + both + b"\r\n\r\n2\r\nok\r\n0\r\n\r\n")
    assert (status(response), response.body, response.is_complete) == (200, b"ok", True)
    assert response.head is not None
    assert response.head.length == UNKNOWN_LENGTH
    assert b"length" not in response.head.outgoing.lower()
    assert not state.try_reuse()


def test_reads_informational_responses() -> None:
    response = awaiting_response().receive(
        b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + OK + b"ok"
    )
    assert [head.info.status for head in response.informational] == [100, 103]
    assert response.informational[1].outgoing == b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n"
    assert (status(response), response.body) == (200, b"ok")


def test_reads_trailers() -> None:
    state = awaiting_response()
    state.receive(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\nX-S")
    response = state.receive(b"um: 1\r\nKeep-Alive: 1\r\n\r\n")
    assert (response.trailers, response.is_complete) == ([(b"x-sum", b"1")], True)
    assert state.try_reuse()


def test_extra_bytes_prevent_reuse() -> None:
    state = awaiting_response()
    response = state.receive(OK + b"ok" + OK + b"to nobody")
    assert (response.body, response.is_complete) == (b"ok", True)
    assert not state.try_reuse()
    assert state.state is CLOSED


def test_late_extra_bytes_prevent_reuse() -> None:
    state = awaiting_response()
    state.receive(OK + b"ok")
    assert state.receive(b"more").body == b""
    assert not state.try_reuse()


def test_reads_close_delimited_body() -> None:
    state = awaiting_response()
    assert not state.receive(b"HTTP/1.0 200 OK\r\n\r\nuntil").is_complete
    assert state.receive(b" the end").body == b" the end"
    assert state.on_closed(), "that is its end"


@pytest.mark.parametrize("data", [b"", b"HTTP/1.1 200", OK + b"o", OK.replace(b"2\r\n", b"0\r\n")])
def test_eof_does_not_complete_other_bodies(data: bytes) -> None:
    state = awaiting_response()
    if data:
        state.receive(data)
    assert state.has_response_started is bool(data)
    assert not state.on_closed()
    assert state.state is CLOSED


def test_upgrade_switches_to_tunnel() -> None:
    state = awaiting_response()
    response = state.receive(SWITCH + OK)
    assert (status(response), response.body, state.state) == (101, OK, TUNNEL)
    assert state.receive(b"\x00").body == b"\x00"
    assert not state.on_closed()


@pytest.mark.parametrize(
    ("head", "kept"),
    [
        (b"HTTP/1.1 200 OK\r\nContent-Length: 0", True),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close", False),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: X, Close", False),
        (b"HTTP/1.0 200 OK\r\nContent-Length: 0", False),
        (b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\nConnection: Keep-Alive", True),
    ],
)
def test_keep_alive_rules(head: bytes, kept: bool) -> None:
    """RFC 9112, section 9.3."""
    state = awaiting_response()
    assert state.receive(head + b"\r\n\r\n").is_complete
    assert state.try_reuse() is kept


@pytest.mark.parametrize(
    "data",
    [
        b"\x00\x01",
        b"nonsense\r\n\r\n",
        b"HTTP/1.1 099 X\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: identity\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 3\r\n\r\nok",
        b"HTTP/1.1 200 OK\r\nContent-Length: +2\r\n\r\nok",
        b"HTTP/1.1 200 OK\r\nA B: c\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
        OK[:-2] + b"X: " + b"x" * MAX_RESPONSE_HEAD_BYTES + b"\r\n\r\nok",
        b"HTTP/1.1 103 Hint\r\n\r\n" * (MAX_RESPONSE_HEAD_BYTES // 20),
        b"HTTP/1.1 200 OK\r\nX: " + b"x" * MAX_RESPONSE_HEAD_BYTES,
    ],
)
@pytest.mark.parametrize("pieces", [1, 5])
def test_rejects_malformed_response(data: bytes, pieces: int) -> None:
    state, error = awaiting_response(), None
    size = -(-len(data) // pieces)
    for place in range(0, len(data), size):
        error = error or state.receive(data[place : place + size]).error
    assert isinstance(error, UpstreamProtocolError)
    assert_mentions(str(error), "S1")


@pytest.mark.parametrize("media_type", ["text/event-stream", "Text/Event-Stream", "TEXT/EVENT-STREAM;x=y"])
@pytest.mark.parametrize("name", ["Content-Type", "content-type", "CONTENT-TYPE"])
def test_detects_event_stream_case_insensitively(name: str, media_type: str) -> None:
    """RFC 9110, section 8.3.1."""
    head = f"HTTP/1.1 200 OK\r\n{name}: {media_type}\r\nTransfer-Encoding: chunked\r\n\r\n"
    response = awaiting_response().receive(head.encode())
    assert response.head is not None
    assert response.head.info.is_streaming


@pytest.mark.parametrize(
    "before",
    [
        OK + b"ok",
        OK.replace(b"OK", b"OK\r\nConnection: close") + b"ok",
        b"HTTP/1.1 304 Same\r\nContent-Length: 20\r\n\r\nHTTP/1.1 200 OK\r\nA: ",
    ],
)
@pytest.mark.parametrize("fault", [b"A : 1", b"A: \x01", b"A: 1\nB: 2", b"Content-Length: 2"])
def test_fast_path_validates_despite_cache(before: bytes, fault: bytes) -> None:
    shortcut = ResponseFastPath()
    shortcut.read(before, MAX_RESPONSE_HEAD_BYTES)
    assert shortcut.read(OK.replace(b"OK", b"OK\r\n" + fault) + b"ok", MAX_RESPONSE_HEAD_BYTES) is None
    assert shortcut.read(OK + b"ok", MAX_RESPONSE_HEAD_BYTES) is not None


@given(st.lists(responses(), max_size=8))
def test_fast_path_matches_full_parser(packets: list[bytes]) -> None:
    shortcut = ResponseFastPath()
    assert shortcut.read(OK + b"ok", MAX_RESPONSE_HEAD_BYTES) is not None
    for packet in packets:
        if (usual := shortcut.read(packet, MAX_RESPONSE_HEAD_BYTES)) is not None:
            state = awaiting_response()
            state.receive(packet[:1])
            one, other = (
                (
                    received.head.outgoing.partition(b"date: ")[0],
                    received.head.info.keep_alive,
                    received.body,
                    received.is_complete,
                )
                for received in (usual, state.receive(packet[1:]))
                if received.head is not None
            )
            assert one == other
