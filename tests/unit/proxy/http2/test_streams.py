"""HTTP/2 requests, responses and flow control, driven by h2 or by mutated frames."""

import h2.config
import h2.connection
import h2.events
import pytest
from hpack.hpack import Decoder
from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.config.settings import Settings
from loadbalancer.errors import BodyTooLargeError, HeadTooLargeError, LoadBalancerError
from loadbalancer.proxy.http2.connection import Http2Phase
from loadbalancer.proxy.http2.frames import MAX_FRAME_BYTES, PREFACE
from loadbalancer.proxy.http2.header_fields import encode_fields
from loadbalancer.proxy.http2.server import MAX_STREAMS, RequestChunk
from loadbalancer.proxy.http2.stream import STREAM_WINDOW_BYTES, Http2Stream
from loadbalancer.proxy.message.limits import ProxyLimits
from loadbalancer.proxy.message.raw_head import Header
from loadbalancer.proxy.message.request import ProxyRequest
from tests.support.fuzzing import mutated_messages
from tests.support.proxy.http2_frames import (
    DATA,
    END_STREAM,
    GET,
    PADDED,
    POST,
    RST,
    SETTINGS,
    drain_output,
    frame,
    headers,
    make_server_state,
    parse_frames,
    setting,
    uint32,
)
from tests.support.proxy.http2_frames import WINDOW as WINDOW_UPDATE
from tests.support.proxy.rig import TRACE

OK: list[Header] = [(b":status", b"200"), (b"content-type", b"text/plain"), (b"x-other", b"y" * 300)]


def first_request(came: dict[Http2Stream, RequestChunk]) -> tuple[Http2Stream, ProxyRequest, bool]:
    """Return the first stream, its request, and whether the request is complete."""
    stream, received = next(iter(came.items()))
    assert received.request is not None
    return stream, received.request, received.trailers is not None


def test_translates_request_to_http1() -> None:
    fields = [*POST, (b"cookie", b"a=1"), (b"te", b"trailers"), (b"cookie", b"b=2"), (b"x-a", b"1")]
    _, request, whole = first_request(make_server_state().receive(headers(1, fields, ends=False), 0.0))
    head, *lines = request.outgoing.decode().split("\r\n")
    assert head == "POST /a HTTP/1.1"
    assert [line for line in lines if line] == [
        "Host: x",
        "x-a: 1",
        "cookie: a=1; b=2",
        "x-forwarded-for: 192.0.2.1",
        "x-real-ip: 192.0.2.1",
        "x-forwarded-proto: http",
        "x-forwarded-host: x",
        "te: trailers",
        "connection: te",
        "transfer-encoding: chunked",
        "x-request-id: made-up-id",
        f"traceparent: {TRACE.decode()}",
    ]
    assert not whole


def test_translates_extended_connect_to_upgrade() -> None:
    """RFC 8441, section 5."""
    fields = [
        (b":method", b"CONNECT"),
        *GET[1:],
        (b":protocol", b"websocket"),
        (b"sec-websocket-version", b"13"),
    ]
    _, request, _ = first_request(make_server_state().receive(headers(1, fields, ends=False), 0.0))
    lines = request.outgoing.decode().split("\r\n")
    assert lines[0] == "GET /a HTTP/1.1"
    assert {"upgrade: websocket", "connection: upgrade", "sec-websocket-version: 13"} <= set(lines)
    assert any(line.startswith("sec-websocket-key: ") for line in lines)


LIMITS = ProxyLimits.from_settings(
    Settings.model_validate({"max_head": 2000, "max_target": 500, "max_headers": 20, "max_body": 10})
)


@pytest.mark.parametrize(
    ("fields", "kind", "status"),
    [
        ([*GET, (b"x", b"y" * 2_000)], HeadTooLargeError, 431),
        ([*GET, *[(b"x", b"y")] * 30], HeadTooLargeError, 431),
        ([*GET[:2], (b":path", b"/" * 501), GET[3]], HeadTooLargeError, 414),
        ([*GET, (b"x", b"\x01")], LoadBalancerError, 400),
        ([(b":method", b"brew"), *GET[1:]], LoadBalancerError, 501),
        ([(b":method", b"CONNECT"), GET[3]], LoadBalancerError, 501),
        ([*POST, (b"content-length", b"11")], BodyTooLargeError, 413),
        ([*GET[:3], (b":authority", b"a b")], LoadBalancerError, 400),
    ],
)
def test_rejects_invalid_request_with_status(
    fields: list[Header], kind: type[LoadBalancerError], status: int
) -> None:
    state = make_server_state(LIMITS)
    [received] = state.receive(headers(1, fields, ends=False), 0.0).values()
    assert isinstance(received.error, kind)
    assert received.error.status == status
    assert state.state is Http2Phase.OPEN


def test_oversized_body_is_rejected_once() -> None:
    state = make_server_state(LIMITS)
    state.receive(headers(1, POST, ends=False), 0.0)
    [received] = state.receive(frame(DATA, 0, 1, b"x" * 10) + frame(DATA, 0, 1, b"y") * 3, 0.0).values()
    assert (received.body, type(received.error)) == (b"x" * 10, BodyTooLargeError)
    assert state.receive(frame(DATA, 0, 1, b"y"), 0.0) == {}
    assert state.streams.open[1].unread_bytes == 10


def test_stalled_streams_cannot_exhaust_connection_window() -> None:
    """Each stream fills the largest window that it can get."""
    state = make_server_state(begun=False)
    state.receive(PREFACE + frame(SETTINGS), 0.0)
    for number_ in range(1, 2 * MAX_STREAMS, 2):
        stream, _, _ = first_request(state.receive(headers(number_, POST, ends=False), 0.0))
        for _ in range(2):
            state.streams.mark_consumed(stream, stream.unread_bytes)
            while size := min(stream.receive_window, MAX_FRAME_BYTES):
                assert state.receive(frame(DATA, 0, number_, bytes(size)), 0.0)
    assert state.state is Http2Phase.OPEN
    assert sum(stream.unread_bytes for stream in state.streams.open.values()) < 10 << 20


def test_response_uses_fewest_frames() -> None:
    state = make_server_state()
    for number_, body, trailers in ((1, b"", []), (3, b"hello", []), (5, b"hello", [(b"t", b"1")])):
        stream, _, _ = first_request(state.receive(headers(number_), 0.0))
        stream.send(encode_fields(OK), b"", None)
        stream.send(b"", body, None)
        stream.send(b"", b"", trailers)
    seen = drain_output(state)
    assert len(seen.sizes) == 1 + 2 + 3
    assert seen.ended == [1, 3, 5]
    assert seen.heads[5] == [OK, [(b"t", b"1")]]
    assert seen.data == {3: b"hello", 5: b"hello"}


def test_responses_interleave_within_windows() -> None:
    state = make_server_state()
    streams = [first_request(state.receive(headers(number_), 0.0))[0] for number_ in (1, 3)]
    for stream in streams:
        stream.send(encode_fields(OK), b"", None)
        stream.send(b"", b"x" * 100_000, None)
        stream.send(b"", b"", [])
        assert stream.is_backlogged
    seen = drain_output(state)
    assert max(seen.sizes) <= MAX_FRAME_BYTES
    assert sum(map(len, seen.data.values())) == 65_535, "the window of the connection"
    assert abs(len(seen.data[1]) - len(seen.data[3])) <= MAX_FRAME_BYTES, "the streams take turns"
    state.receive(frame(WINDOW_UPDATE, 0, 0, uint32(1_000_000)), 0.0)
    seen = parse_frames(state.take_output(1 << 30)[0], seen)
    assert [len(seen.data[number_]) for number_ in (1, 3)] == [65_535, 65_535], "the windows of the streams"
    state.receive(frame(SETTINGS, 0, 0, setting(4, 200_000)), 0.0)
    seen = parse_frames(state.take_output(1 << 30)[0], seen)
    assert [len(seen.data[number_]) for number_ in (1, 3)] == [100_000, 100_000]
    assert seen.ended == [1, 3]


def test_window_may_become_negative() -> None:
    """RFC 9113, section 6.9.2."""
    state = make_server_state()
    stream, _, _ = first_request(state.receive(headers(1), 0.0))
    stream.send(encode_fields(OK), b"", None)
    stream.send(b"", b"x" * 70_000, None)
    assert len(drain_output(state).data[1]) == 65_535
    state.receive(frame(SETTINGS, 0, 0, setting(4, 1)) + frame(WINDOW_UPDATE, 0, 0, uint32(100_000)), 0.0)
    state.receive(frame(WINDOW_UPDATE, 0, 1, uint32(65_534)), 0.0)
    assert drain_output(state).data == {}
    state.receive(frame(WINDOW_UPDATE, 0, 1, uint32(3)), 0.0)
    assert drain_output(state).data == {1: b"xxx"}


def test_consumed_bytes_reopen_window() -> None:
    state = make_server_state()
    stream, _, _ = first_request(state.receive(headers(1, POST, ends=False), 0.0))
    part = frame(DATA, PADDED, 1, b"\x07" + b"x" * 16_000 + b"\0" * 7)
    state.streams.mark_consumed(stream, 0)
    assert drain_output(state).windows == {1: STREAM_WINDOW_BYTES - 65_535}, (
        "a stream alone gets the largest window"
    )
    for _ in range(16):
        state.receive(part, 0.0)
    assert drain_output(state).windows == {}, "nothing was taken"
    assert stream.unread_bytes == 16 * 16_000, "padding is given back at once"
    state.streams.mark_consumed(stream, stream.unread_bytes)
    assert drain_output(state).windows == {1: 16 * 16_008}
    state.receive(part * 17, 0.0)
    assert state.state is Http2Phase.OPEN
    assert drain_output(state).reset == {1: 3}, "more than the window allows"


def test_closed_stream_returns_connection_window() -> None:
    state = make_server_state()
    for number_ in range(1, 401, 2):
        state.receive(headers(number_, POST, ends=False), 0.0)
        state.receive(frame(DATA, 0, number_, b"x" * 16_000) * 4, 0.0)
        state.receive(frame(RST, 0, number_, uint32(8)), 0.0)
        drain_output(state)
    assert state.state is Http2Phase.OPEN, "200 times 64,000 bytes are more than the connection's window"


def test_draining_refuses_new_streams() -> None:
    state = make_server_state()
    stream, _, _ = first_request(state.receive(headers(1), 0.0))
    state.drain()
    assert state.receive(headers(3), 0.0) == {}
    stream.send(encode_fields(OK), b"", None)
    stream.send(b"", b"", [])
    seen = drain_output(state)
    assert (seen.goaway, seen.reset, seen.ended) == (0, {3: 7}, [1])


@given(
    st.lists(
        st.tuples(
            st.sampled_from([b":status", b"date", b"x-y"]),
            st.binary(max_size=300),
        ),
        max_size=9,
    )
)
def test_header_encoding_round_trips(fields: list[Header]) -> None:
    decoded = Decoder(1 << 20).decode(encode_fields(fields), raw=True)
    assert [(bytes(name), bytes(value)) for name, value in decoded] == fields


def _client() -> h2.connection.H2Connection:
    client = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding=None))
    client.initiate_connection()
    return client


@pytest.mark.slow
@given(st.data())
def test_interoperates_with_h2_client(data: st.DataObject) -> None:
    """Covers requests with and without bodies, any packet split, any response order and any window size."""
    client, state = _client(), make_server_state(begun=False)
    client.update_settings({4: data.draw(st.sampled_from([1_000, 65_535, 200_000]), label="window")})
    bodies: dict[int, bytes] = {}
    got: dict[int, bytes] = {}
    answers: dict[int, bytes] = {}
    for _ in range(data.draw(st.integers(1, 6), label="requests")):
        stream = client.get_next_available_stream_id()
        bodies[stream] = b"q" * data.draw(st.sampled_from([0, 1, 5_000, 16_000]))
        client.send_headers(stream, POST, end_stream=not bodies[stream])
        if bodies[stream]:
            client.send_data(stream, bodies[stream], end_stream=True)
    wire = client.data_to_send()
    for _ in range(2_000):
        size = data.draw(st.integers(1, 30_000), label="cut") if wire else 0
        for asked, received in state.receive(wire[:size], 0.0).items():
            assert received.error is None
            if received.body:
                got[asked.stream_id] = got.get(asked.stream_id, b"") + received.body
            if received.trailers is not None:
                answers[asked.stream_id] = b"a" * data.draw(st.sampled_from([0, 10, 40_000]))
                asked.send(encode_fields(OK), b"", None)
                asked.send(b"", answers[asked.stream_id], None)
                asked.send(b"", b"", [])
        wire = wire[size:]
        for response in client.receive_data(state.take_output(20_000)[0]):
            if isinstance(response, h2.events.DataReceived):
                client.acknowledge_received_data(response.flow_controlled_length, response.stream_id)
                answers[response.stream_id] = answers[response.stream_id][len(response.data) :]
        wire += client.data_to_send()
        if not wire and not state.output.has_data:
            break
    assert {number_: body for number_, body in bodies.items() if body} == got
    assert set(answers) == set(bodies)
    assert not any(answers.values()), "the client has the whole of each answer"
    assert state.streams.open == {}


CORPUS = [
    frame(SETTINGS, 0, 0, setting(4, 1_000)),
    headers(1),
    headers(3, POST, ends=False),
    frame(DATA, END_STREAM, 3, b"hello"),
    headers(5, [*POST, (b"content-length", b"5")], ends=False) + frame(DATA, PADDED, 5, b"\x02hello\0\0"),
    frame(RST, 0, 3, uint32(8)),
    frame(WINDOW_UPDATE, 0, 1, uint32(100)),
    frame(WINDOW_UPDATE, 0, 0, uint32(100)),
    frame(6, 0, 0, b"12345678"),
    frame(9, 4, 1, b"\x82"),
]


@given(mutated_messages(CORPUS, most=8), st.integers(1, 40))
def test_mutated_input_is_handled_consistently(data: bytes, size: int) -> None:
    """For any input, the state machine continues, or closes the stream or connection with an error code."""
    whole, cut = make_server_state(), make_server_state()
    came = whole.receive(data, 0.0)
    parts: dict[int, list[RequestChunk]] = {}
    for start in range(0, len(data), size):
        for stream, received in cut.receive(data[start : start + size], 0.0).items():
            parts.setdefault(stream.stream_id, []).append(received)
    assert {stream.stream_id: summarize([received]) for stream, received in came.items()} == {
        number_: summarize(received) for number_, received in parts.items()
    }, "the cuts between packets do not matter"
    assert whole.take_output(1 << 20) == cut.take_output(1 << 20)
    for received in came.values():
        if received.request is not None:
            lines = received.request.outgoing.split(b"\r\n")
            assert lines[-2:] == [b"", b""], "the head for the replica is one head"
            assert b"" not in lines[:-2]


def summarize(parts: list[RequestChunk]) -> tuple[bool, bytes, bool, list[type[LoadBalancerError]]]:
    """Return whether there is a head, the body, whether the request is complete, and the errors."""
    return (
        any(part.request is not None for part in parts),
        b"".join(part.body for part in parts),
        any(part.trailers is not None for part in parts),
        [type(part.error) for part in parts if part.error is not None],
    )


def test_preface_may_be_split() -> None:
    state = make_server_state(begun=False)
    for byte in PREFACE + frame(SETTINGS) + headers(1):
        received = state.receive(bytes([byte]), 0.0)
    assert first_request(received)[2]
