"""Stream and connection errors required by RFC 9113 and RFC 7541."""

import pytest
from hpack.hpack import Encoder

from loadbalancer.proxy.http2.connection import Http2Phase
from loadbalancer.proxy.http2.flood_protection import FloodKind
from loadbalancer.proxy.http2.frames import PREFACE, Http2ErrorCode
from loadbalancer.proxy.http2.server import MAX_STREAMS
from loadbalancer.proxy.http2.stream import Http2StreamState
from tests.support.proxy.http2_frames import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    GET,
    GOAWAY,
    HEADERS,
    PADDED,
    PING,
    POST,
    PRIORITISED,
    PRIORITY,
    PUSH,
    RST,
    SETTINGS,
    WINDOW,
    drain_output,
    encode_headers,
    frame,
    headers,
    make_server_state,
    setting,
    uint32,
)

PROTOCOL, FLOW, CLOSED, SIZE, REFUSED, COMPRESSION, CALM = (
    Http2ErrorCode.PROTOCOL_ERROR,
    Http2ErrorCode.FLOW_CONTROL_ERROR,
    Http2ErrorCode.STREAM_CLOSED,
    Http2ErrorCode.FRAME_SIZE_ERROR,
    Http2ErrorCode.REFUSED_STREAM,
    Http2ErrorCode.COMPRESSION_ERROR,
    Http2ErrorCode.ENHANCE_YOUR_CALM,
)

OPEN = headers(1, POST, ends=False)
COMPLETE = headers(1)
CANCELLED = OPEN + frame(RST, 0, 1, uint32(8))
SHORT = GET[:3]

CONNECTION_ERRORS = {
    # 4.1, 4.2: frames
    "frame above MAX_FRAME_SIZE": (frame(DATA, 0, 1, b"x" * 16_385), SIZE),
    "head above MAX_FRAME_SIZE": (frame(HEADERS, END_HEADERS, 1, b"x" * 16_385), SIZE),
    # 4.3: header blocks
    "malformed block": (
        frame(HEADERS, END_HEADERS | END_STREAM, 1, b"\xff\xff\xff\xff\xff\xff\x7f"),
        COMPRESSION,
    ),
    "block interrupted by PRIORITY": (
        frame(HEADERS, END_STREAM, 1, encode_headers(GET)) + frame(PRIORITY, 0, 1, b"\0" * 5),
        PROTOCOL,
    ),
    "block interrupted by another stream": (
        frame(HEADERS, END_STREAM, 1, encode_headers(GET)) + headers(3),
        PROTOCOL,
    ),
    "block interrupted by an unknown frame": (
        frame(HEADERS, END_STREAM, 1, encode_headers(GET)) + frame(22, 0, 1),
        PROTOCOL,
    ),
    "block continued on another stream": (
        frame(HEADERS, END_STREAM, 1, encode_headers(GET)) + frame(CONTINUATION, END_HEADERS, 3),
        PROTOCOL,
    ),
    # 5.1: states
    "DATA on an idle stream": (frame(DATA, 0, 1, b"x"), PROTOCOL),
    "RST_STREAM on an idle stream": (frame(RST, 0, 1, uint32(8)), PROTOCOL),
    "WINDOW_UPDATE on an idle stream": (frame(WINDOW, 0, 1, uint32(1)), PROTOCOL),
    "CONTINUATION on an idle stream": (frame(CONTINUATION, END_HEADERS, 1, encode_headers(GET)), PROTOCOL),
    "DATA after RST_STREAM": (CANCELLED + frame(DATA, END_STREAM, 1, b"x"), CLOSED),
    "HEADERS after RST_STREAM": (CANCELLED + headers(1), CLOSED),
    "CONTINUATION after RST_STREAM": (CANCELLED + frame(CONTINUATION, END_HEADERS, 1), PROTOCOL),
    # 5.1.1: stream identifiers
    "even stream": (headers(2), PROTOCOL),
    "stream with a lower number": (headers(5) + headers(3), PROTOCOL),
    # 6: frame types
    "DATA on stream 0": (frame(DATA, 0, 0, b"x"), PROTOCOL),
    "DATA with too much padding": (OPEN + frame(DATA, PADDED, 1, b"\x05abcd"), PROTOCOL),
    "DATA without the length of its padding": (OPEN + frame(DATA, PADDED, 1), PROTOCOL),
    "HEADERS on stream 0": (headers(0), PROTOCOL),
    "HEADERS with too much padding": (frame(HEADERS, PADDED | END_HEADERS, 1, b"\x05abcd"), PROTOCOL),
    "HEADERS without its priority": (frame(HEADERS, PRIORITISED | END_HEADERS, 1, b"abc"), SIZE),
    "PRIORITY on stream 0": (frame(PRIORITY, 0, 0, b"\0" * 5), PROTOCOL),
    "PRIORITY of another length": (frame(PRIORITY, 0, 1, b"\0" * 4), SIZE),
    "PRIORITY on itself": (frame(PRIORITY, 0, 1, uint32(1) + b"\x10"), PROTOCOL),
    "RST_STREAM on stream 0": (frame(RST, 0, 0, uint32(8)), PROTOCOL),
    "RST_STREAM of another length": (OPEN + frame(RST, 0, 1, b"\0\0\x08"), SIZE),
    "SETTINGS on a stream": (frame(SETTINGS, 0, 1), PROTOCOL),
    "SETTINGS of another length": (frame(SETTINGS, 0, 0, b"\0" * 5), SIZE),
    "acknowledged SETTINGS with a payload": (frame(SETTINGS, ACK, 0, setting(2, 1)), SIZE),
    "ENABLE_PUSH of 2": (frame(SETTINGS, 0, 0, setting(2, 2)), PROTOCOL),
    "ENABLE_CONNECT_PROTOCOL of 2": (frame(SETTINGS, 0, 0, setting(8, 2)), PROTOCOL),
    "INITIAL_WINDOW_SIZE above the maximum": (frame(SETTINGS, 0, 0, setting(4, 1 << 31)), FLOW),
    "MAX_FRAME_SIZE too small": (frame(SETTINGS, 0, 0, setting(5, 16_383)), PROTOCOL),
    "MAX_FRAME_SIZE too large": (frame(SETTINGS, 0, 0, setting(5, 1 << 24)), PROTOCOL),
    "PUSH_PROMISE": (OPEN + frame(PUSH, END_HEADERS, 1, uint32(2) + encode_headers(GET)), PROTOCOL),
    "PING on a stream": (frame(PING, 0, 1, b"\0" * 8), PROTOCOL),
    "PING of another length": (frame(PING, 0, 0, b"\0" * 6), SIZE),
    "GOAWAY on a stream": (frame(GOAWAY, 0, 1, b"\0" * 8), PROTOCOL),
    "GOAWAY that is too short": (frame(GOAWAY, 0, 0, b"\0" * 7), SIZE),
    "WINDOW_UPDATE of 0": (frame(WINDOW, 0, 0, uint32(0)), PROTOCOL),
    "WINDOW_UPDATE of another length": (frame(WINDOW, 0, 0, b"\0" * 3), SIZE),
    "WINDOW_UPDATE above the maximum": (frame(WINDOW, 0, 0, uint32((1 << 31) - 1)), FLOW),
    "a larger first window that overflows a stream's": (
        OPEN
        + frame(WINDOW, 0, 1, uint32((1 << 31) - 1 - 65_535))
        + frame(SETTINGS, 0, 0, setting(4, 65_536)),
        FLOW,
    ),
    # RFC 7541
    "index 0": (frame(HEADERS, END_HEADERS | END_STREAM, 1, encode_headers(GET) + b"\x80"), COMPRESSION),
    "index beyond the table": (frame(HEADERS, END_HEADERS | END_STREAM, 1, b"\xbe"), COMPRESSION),
    "table larger than allowed": (
        frame(HEADERS, END_HEADERS | END_STREAM, 1, b"\x3f\xe2\x1f" + encode_headers(GET)),
        COMPRESSION,
    ),
    "table size after a field": (
        frame(HEADERS, END_HEADERS | END_STREAM, 1, encode_headers(GET) + b"\x20"),
        COMPRESSION,
    ),
    "Huffman padding longer than 7 bits": (
        frame(HEADERS, END_HEADERS | END_STREAM, 1, b"\x00\x85\xf2\xb2\x4a\x84\xff\x84\x49\x50\x9f\xff"),
        COMPRESSION,
    ),
    "Huffman code for the end of the string": (
        frame(
            HEADERS,
            END_HEADERS | END_STREAM,
            1,
            b"\x00\x85\xf2\xb2\x4a\x84\xff\x87\x49\x51\xff\xff\xff\xfa\x7f",
        ),
        COMPRESSION,
    ),
}

STREAM_ERRORS = {
    # 5.1: states
    "DATA after the end": (COMPLETE + frame(DATA, END_STREAM, 1, b"x"), CLOSED),
    "HEADERS after the end": (COMPLETE + headers(1), CLOSED),
    # 6.9: windows
    "WINDOW_UPDATE of 0": (OPEN + frame(WINDOW, 0, 1, uint32(0)), PROTOCOL),
    "WINDOW_UPDATE above the maximum": (OPEN + frame(WINDOW, 0, 1, uint32((1 << 31) - 1)), FLOW),
    # 8: requests
    "HEADERS that depend on themselves": (
        frame(HEADERS, PRIORITISED | END_HEADERS | END_STREAM, 1, uint32(1) + b"\x10" + encode_headers(GET)),
        PROTOCOL,
    ),
    "second HEADERS without an end": (OPEN + headers(1, [(b"x", b"1")], ends=False), PROTOCOL),
    "pseudo-header field in trailers": (OPEN + headers(1, [(b":method", b"GET")]), PROTOCOL),
    "connection in trailers": (OPEN + headers(1, [(b"connection", b"close")]), PROTOCOL),
    "control character in trailers": (OPEN + headers(1, [(b"x", b"a\x01b")]), PROTOCOL),
    "upper case in trailers": (OPEN + headers(1, [(b"X", b"1")]), PROTOCOL),
    "length without a body": (headers(1, [*POST, (b"content-length", b"1")]), PROTOCOL),
    "body shorter than its length": (
        headers(1, [*POST, (b"content-length", b"2")], ends=False) + frame(DATA, END_STREAM, 1, b"x"),
        PROTOCOL,
    ),
    "body longer than its length": (
        headers(1, [*POST, (b"content-length", b"1")], ends=False) + frame(DATA, 0, 1, b"xx"),
        PROTOCOL,
    ),
    "trailers before the whole length": (
        headers(1, [*POST, (b"content-length", b"1")], ends=False) + headers(1, [(b"x", b"1")]),
        PROTOCOL,
    ),
}

MALFORMED = {
    "upper case": [*GET, (b"X-A", b"1")],
    "empty name": [*GET, (b"", b"1")],
    "space in a name": [*GET, (b"x a", b"1")],
    "colon in a name": [*GET, (b"x:a", b"1")],
    "line feed in a name": [*GET, (b"x\na", b"1")],
    "NUL in a value": [*GET, (b"x", b"a\0b")],
    "line feed in a value": [*GET, (b"x", b"a\nb: c")],
    "carriage return in a value": [*GET, (b"x", b"a\rb")],
    "line feed after a value": [*GET, (b"x", b"a \n")],
    "space before the authority": [*SHORT, (b":authority", b" x")],
    "space after the path": [*GET[:2], (b":path", b"/\xc3\xa4 ")],
    "DEL in the path": [*GET[:2], (b":path", b"/\x7f")],
    "unknown pseudo-header field": [*GET, (b":test", b"1")],
    "pseudo-header field of answers": [*GET, (b":status", b"200")],
    "pseudo-header field after a field": [*SHORT, (b"x", b"1"), GET[3]],
    "pseudo-header field after a cookie": [*SHORT, (b"cookie", b"1"), GET[3]],
    "pseudo-header field after host": [*SHORT, (b"host", b"x"), GET[3]],
    "repeated method": [*GET, (b":method", b"GET")],
    "repeated path": [*GET, (b":path", b"/b")],
    "no method": GET[1:],
    "no scheme": [GET[0], *GET[2:]],
    "no path": [*GET[:2], GET[3]],
    "empty path": [*GET[:2], (b":path", b"")],
    "path without a slash": [*GET[:2], (b":path", b"a")],
    "path with a space": [*GET[:2], (b":path", b"/a HTTP/1.1")],
    "path with a line feed": [*GET[:2], (b":path", b"/a\r\nx: 1")],
    "path * of GET": [*GET[:2], (b":path", b"*")],
    "method with a space": [(b":method", b"GET /evil"), *GET[1:]],
    "method with a line feed": [(b":method", b"GET\r\n"), *GET[1:]],
    "scheme that is not HTTP": [GET[0], (b":scheme", b"ftp"), *GET[2:]],
    "connection": [*GET, (b"connection", b"x")],
    "keep-alive": [*GET, (b"keep-alive", b"1")],
    "proxy-connection": [*GET, (b"proxy-connection", b"keep-alive")],
    "transfer-encoding": [*GET, (b"transfer-encoding", b"chunked")],
    "upgrade": [*GET, (b"upgrade", b"x")],
    "te that is not trailers": [*GET, (b"te", b"trailers, deflate;q=0.5")],
    "host beside another authority": [*GET, (b"host", b"y")],
    "two hosts": [*SHORT, (b"host", b"x"), (b"host", b"x")],
    "two lengths": [*POST, (b"content-length", b"0"), (b"content-length", b"0")],
    "length that is no number": [*POST, (b"content-length", b"+1")],
    "list of lengths": [*POST, (b"content-length", b"1, 1")],
    "CONNECT with a path": [(b":method", b"CONNECT"), *GET[1:]],
    "CONNECT without an authority": [(b":method", b"CONNECT")],
    "protocol of GET": [*GET, (b":protocol", b"websocket")],
}


@pytest.mark.parametrize(("frames", "code"), CONNECTION_ERRORS.values(), ids=CONNECTION_ERRORS.keys())
def test_connection_error_sends_goaway(frames: bytes, code: Http2ErrorCode) -> None:
    state = make_server_state()
    state.receive(frames + headers(101), 0.0)
    seen = drain_output(state)
    assert (seen.goaway, state.state) == (code, Http2Phase.CLOSED)
    assert [(fault.code, fault.ends_connection) for fault in state.take_faults()] == [(code, True)]


@pytest.mark.parametrize(("frames", "code"), STREAM_ERRORS.values(), ids=STREAM_ERRORS.keys())
def test_stream_error_resets_only_its_stream(frames: bytes, code: Http2ErrorCode) -> None:
    state = make_server_state()
    received = state.receive(frames + headers(101), 0.0)
    seen = drain_output(state)
    assert (seen.goaway, seen.reset) == (None, {1: code})
    assert [stream.stream_id for stream in received if stream.state is not Http2StreamState.CLOSED] == [101]
    [fault] = state.take_faults()
    assert (fault.code, fault.ends_connection) == (code, False)
    assert fault.reason != code.name


@pytest.mark.parametrize("fields", MALFORMED.values(), ids=MALFORMED.keys())
def test_malformed_request_is_not_forwarded(fields: list[tuple[bytes, bytes]]) -> None:
    state = make_server_state()
    assert [stream.stream_id for stream in state.receive(headers(1, fields) + headers(3), 0.0)] == [3]
    assert drain_output(state).reset == {1: PROTOCOL}


@pytest.mark.parametrize(
    "data", [b"GET / HTTP/1.1\r\n\r\n", PREFACE[:-1] + b"x" + frame(SETTINGS), b"\0" * 30]
)
def test_invalid_preface_closes_connection(data: bytes) -> None:
    state = make_server_state(begun=False)
    state.receive(data, 0.0)
    assert drain_output(state).goaway == PROTOCOL


@pytest.mark.parametrize("first", [frame(PING, 0, 0, b"\0" * 8), frame(SETTINGS, ACK), headers(1)])
def test_first_frame_must_be_settings(first: bytes) -> None:
    state = make_server_state(begun=False)
    assert state.receive(PREFACE + first, 0.0) == {}
    assert drain_output(state).goaway == PROTOCOL


def test_refuses_streams_over_limit() -> None:
    state = make_server_state()
    numbers = range(1, 2 * MAX_STREAMS + 3, 2)
    events = state.receive(b"".join([headers(each) for each in numbers]), 0.0)
    assert len(events) == MAX_STREAMS
    assert drain_output(state).reset == {2 * MAX_STREAMS + 1: REFUSED}


def test_ping_is_acknowledged_with_its_payload() -> None:
    state = make_server_state()
    state.receive(frame(PING, 0, 0, b"12345678"), 0.0)

    assert frame(PING, ACK, 0, b"12345678") in state.take_output(1 << 30)[0]


def test_tolerates_unknown_and_late_frames() -> None:
    state = make_server_state()
    unknown = frame(22, 0xFF, 0, b"whatever") + frame(22, 0, 1, b"whatever")
    settings = frame(SETTINGS, 0, 0, setting(0x99, 1) + setting(6, 100) + setting(3, 1))
    late = frame(WINDOW, 0, 1, uint32(1)) + frame(RST, 0, 1, uint32(8)) + frame(PRIORITY, 0, 9, b"\0" * 5)
    state.receive(CANCELLED + unknown + settings + late + frame(PING, 0, 0, b"12345678"), 0.0)
    seen = drain_output(state)
    assert (seen.goaway, seen.reset) == (None, {})
    assert seen.acknowledged == [SETTINGS, PING]


def test_ignores_frames_after_local_reset() -> None:
    state = make_server_state()
    [stream] = state.receive(OPEN, 0.0)
    state.streams.reset(stream, Http2ErrorCode.CANCEL)
    assert state.receive(frame(DATA, 0, 1, b"late") + headers(1, [(b"x", b"1")]), 0.0) == {}
    assert drain_output(state).goaway is None


@pytest.mark.parametrize(
    ("flood", "kind"),
    [
        (frame(PING, 0, 0, b"\0" * 8), FloodKind.PINGS),
        (frame(SETTINGS), FloodKind.SETTINGS),
        (frame(DATA, 0, 1), FloodKind.EMPTY_FRAMES),
        (frame(DATA, 0, 3, b""), FloodKind.CLOSED_STREAMS),
    ],
    ids=["pings", "settings", "empty frames", "late frames"],
)
def test_frame_flood_closes_connection(flood: bytes, kind: FloodKind) -> None:
    """CVE-2019-9512, 9515 and 9518. At a lower rate, the same frames are allowed."""
    state = make_server_state()
    _, second_stream = state.receive(OPEN + headers(3, POST, ends=False), 0.0)
    state.streams.reset(second_stream, Http2ErrorCode.CANCEL)
    for second in range(100):
        state.receive(flood * 50, float(second))
    assert state.state is Http2Phase.OPEN
    state.receive(flood * 1200, 100.0)
    assert kind.value.encode() in state.output.control_frames[-1]
    assert (state.state, drain_output(state).goaway) == (Http2Phase.CLOSED, CALM)


def test_continuation_flood_closes_connection() -> None:
    """CVE-2024-27316: the frames of one header block are limited in number and in size."""
    for part, times in ((b"", 40), (b"\0" * 16_384, 10)):
        state = make_server_state()
        state.receive(frame(HEADERS, END_STREAM, 1, encode_headers(GET)), 0.0)
        for _ in range(times):
            state.receive(frame(CONTINUATION, 0, 1, part), 0.0)
        assert drain_output(state).goaway == CALM


def test_hpack_bomb_closes_connection() -> None:
    """The header block references one large table entry many times."""
    large = b"\x40\x01x\x7f\x81\x1e" + b"y" * 3_968
    state = make_server_state()
    state.receive(
        frame(HEADERS, END_HEADERS | END_STREAM, 1, Encoder().encode(GET) + large + b"\xbe" * 10_000), 0.0
    )
    assert drain_output(state).goaway == CALM
