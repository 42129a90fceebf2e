"""HTTP/2 responses from replicas, and the errors that end a stream or a connection."""

import pytest

from loadbalancer.errors import (
    UpstreamError,
    UpstreamProtocolError,
    UpstreamUnprocessedError,
)
from loadbalancer.proxy.http2.client import MAX_STREAMS, Http2ClientState
from loadbalancer.proxy.http2.frames import PREFACE, Http2ErrorCode
from loadbalancer.proxy.http2.stream import STREAM_WINDOW_BYTES, Http2Stream
from loadbalancer.proxy.message.raw_head import Header
from loadbalancer.proxy.message.response import UNKNOWN_LENGTH, ResponseChunk
from tests.support.proxy.http2_client import OK, REQUEST, drain_output, make_client_state
from tests.support.proxy.http2_frames import (
    DATA,
    END_STREAM,
    GOAWAY,
    PUSH,
    RST,
    SETTINGS,
    frame,
    headers,
    setting,
    uint32,
)


def send_request(made: Http2ClientState, method: bytes = b"GET") -> Http2Stream:
    stream = made.open_stream([(b":method", method), *REQUEST[1:]])
    stream.send(b"", b"", [])
    drain_output(made)
    return stream


def test_starts_with_preface_and_settings() -> None:
    first, _ = Http2ClientState("S1").take_output(1 << 20)
    assert first.startswith(PREFACE + frame(SETTINGS, payload=b"x" * 18)[:9])


def test_reads_informational_responses_and_trailers() -> None:
    state = make_client_state()
    stream = send_request(state)
    hint: list[Header] = [(b":status", b"103"), (b"link", b"</a>")]
    data = headers(1, hint, ends=False) + headers(1, OK, ends=False)
    received = state.receive(data + frame(DATA, 0, 1, b"hello") + headers(1, [(b"x-sum", b"5")]))[stream]
    assert [head.info.status for head in received.informational] == [103]
    assert received.head is not None
    assert received.head.info.status == received.health_status == 200
    assert (received.body, received.is_complete, received.trailers) == (b"hello", True, [(b"x-sum", b"5")])
    state.close_stream(stream)
    assert drain_output(state).reset == {}, "both messages are whole"


def test_cancel_before_send_writes_nothing() -> None:
    """RFC 9113, section 6.4: RST_STREAM for an idle stream ends the connection, with all other requests."""
    state = make_client_state()
    state.close_stream(state.open_stream(REQUEST))
    assert state.take_output(1 << 30)[0] == b""
    assert state.streams.open == {}
    send_request(state)
    assert state.receive(headers(3, OK)), "the next request is answered"


@pytest.mark.parametrize(
    ("method", "fields", "length"),
    [
        (b"GET", OK, UNKNOWN_LENGTH),
        (b"GET", [*OK, (b"content-length", b"5")], 5),
        (b"GET", [*OK, (b"content-length", b"0")], 0),
        (b"HEAD", [*OK, (b"content-length", b"5")], 0),
        (b"GET", [(b":status", b"204")], 0),
        (b"GET", [(b":status", b"304"), (b"content-length", b"5")], 0),
    ],
)
def test_response_length_for_http1_client(method: bytes, fields: list[Header], length: int) -> None:
    state = make_client_state()
    send_request(state, method)
    [received] = state.receive(headers(1, fields, ends=length <= 0)).values()
    assert received.head is not None
    assert received.head.length == length


@pytest.mark.parametrize(
    "answer",
    [
        headers(1, [(b"x-a", b"1")]),
        headers(1, [(b":status", b"20")]),
        headers(1, [(b":status", b"101")], ends=False),
        headers(1, [(b":status", b"100")]),
        headers(1, [*OK, (b":status", b"200")]),
        headers(1, [*OK, (b"X-A", b"1")]),
        headers(1, [*OK, (b"x-a", b"1\r\nx-b: 2")]),
        headers(1, [*OK, (b"content-length", b"5")]),
        headers(1, [*OK, (b"content-length", b"5"), (b"content-length", b"6")], ends=False),
        headers(1, [*OK, (b"content-length", b"1")], ends=False) + frame(DATA, 0, 1, b"ab"),
        headers(1, [(b":status", b"304")], ends=False) + frame(DATA, 0, 1, b"ab"),
        frame(DATA, END_STREAM, 1, b"a"),
        headers(1, OK, ends=False) + headers(1, OK),
    ],
)
def test_malformed_response_resets_only_its_stream(answer: bytes) -> None:
    state = make_client_state()
    stream, other = send_request(state), send_request(state)
    received = state.receive(answer + headers(3, OK))
    assert isinstance(received[stream].error, UpstreamProtocolError)
    assert received[other].head is not None
    assert drain_output(state).reset == {1: Http2ErrorCode.PROTOCOL_ERROR}


@pytest.mark.parametrize(
    "data", [frame(PUSH, 4, 1, uint32(2)), headers(5, OK), headers(2, OK), b"HTTP/1.1 400 X"]
)
def test_protocol_violation_closes_connection(data: bytes) -> None:
    state = make_client_state()
    send_request(state)
    state.receive(data)
    assert state.is_closed


def error_types(came: dict[Http2Stream, ResponseChunk]) -> dict[int, type[UpstreamError]]:
    return {stream.stream_id: type(answered.error) for stream, answered in came.items() if answered.error}


def test_goaway_marks_later_streams_unprocessed() -> None:
    """RFC 9113, section 6.8."""
    state = make_client_state()
    for _ in range(3):
        send_request(state)
    received = state.receive(frame(GOAWAY, 0, 0, uint32(3) + uint32(0)))
    assert error_types(received) == {5: UpstreamUnprocessedError}
    assert not state.is_usable
    assert len(state.receive(headers(1, OK) + headers(3, OK))) == 2, "the others are answered"


def test_refused_stream_is_unprocessed() -> None:
    state = make_client_state()
    send_request(state)
    assert error_types(state.receive(frame(RST, 0, 1, uint32(7)))) == {1: UpstreamUnprocessedError}


def test_respects_max_concurrent_streams() -> None:
    state = make_client_state()
    assert state.max_streams == MAX_STREAMS
    state.receive(frame(SETTINGS, payload=setting(3, 7) + setting(8, 1)))
    assert (state.max_streams, state.supports_websockets) == (7, True)
    state.receive(frame(SETTINGS, payload=setting(3, 1 << 30)))
    assert state.max_streams == MAX_STREAMS


def test_abandoned_request_is_cancelled() -> None:
    state = make_client_state()
    stream = send_request(state)
    state.close_stream(stream)
    assert drain_output(state).reset == {1: Http2ErrorCode.CANCEL}
    assert state.receive(headers(1, OK)) == {}, "what was on its way"
    assert not state.is_closed


def test_slow_client_blocks_only_its_stream() -> None:
    """The replica can fill every stream window without being blocked by the connection window."""
    state = make_client_state()
    streams = [send_request(state) for _ in range(8)]
    for stream in streams:
        state.receive(headers(stream.stream_id, OK, ends=False))
        for _ in range(STREAM_WINDOW_BYTES // 16_384):
            state.receive(frame(DATA, 0, stream.stream_id, b"x" * 16_384))
    assert not state.is_closed
    assert error_types(state.receive(frame(DATA, 0, 1, b"x"))) == {1: UpstreamProtocolError}
    state.streams.mark_consumed(streams[1], streams[1].unread_bytes)
    assert drain_output(state).windows[3] == STREAM_WINDOW_BYTES
