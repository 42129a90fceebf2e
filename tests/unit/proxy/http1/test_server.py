"""The HTTP/1 server state machine: from received bytes to requests."""

import pytest

from loadbalancer.errors import (
    BadRequestError,
    BodyTooLargeError,
    HeadTooLargeError,
    UnsupportedFeatureError,
)
from tests.support.proxy.http1_server import (
    ANSWER,
    BODY,
    CLOSING,
    HEAD,
    IDLE,
    REST,
    TUNNEL,
    Received,
    make_state,
    receive,
)

GET = b"GET /a HTTP/1.1\r\nHost: x\r\n\r\n"
POST = b"POST /b HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\n"
CHUNKED = b"POST /c HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
UPGRADE = b"GET /u HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n"


def target(received: Received) -> bytes:
    assert received.error is None
    return received.request.target if received.request else b""


def test_reads_consecutive_requests() -> None:
    state = make_state()
    received = receive(state, GET)
    assert (target(received), received.whole, state.state) == (b"/a", True, ANSWER)
    state.finish_response()
    assert (state.state, state.unread) == (IDLE, b"")
    assert target(receive(state, GET.replace(b"/a", b"/2"))) == b"/2"


def test_reads_head_byte_by_byte() -> None:
    state = make_state()
    for place in range(len(GET) - 1):
        received = receive(state, GET[place : place + 1])
        assert (received.request, received.error, state.state) == (None, None, HEAD)
        assert not state.unread, "a part of a head is not something to read later"
    assert target(receive(state, GET[-1:])) == b"/a"


def test_skips_leading_empty_lines() -> None:
    state = make_state()
    assert receive(state, b"\r\n").request is None
    assert state.state is IDLE
    assert target(receive(state, b"\r\n\r\n" + GET)) == b"/a"


def test_reads_body_in_parts() -> None:
    state = make_state()
    received = receive(state, POST + b"he")
    assert (target(received), received.body, received.whole, state.state) == (b"/b", b"he", False, BODY)
    received = receive(state, b"ll")
    assert (received.request, received.body, received.whole) == (None, b"ll", False)
    received = receive(state, b"oGET")
    assert (received.body, received.whole, state.state) == (b"o", True, ANSWER)
    assert state.unread


def test_chunks_with_trailers() -> None:
    state = make_state()
    assert receive(state, CHUNKED + b"5\r\nhel").body == b"hel"
    received = receive(state, b"lo\r\n0\r\nX-Sum: 1\r\nHost: evil\r\nX-Forwarded-For: 10.0.0.1\r\n\r\n" + GET)
    assert (received.body, received.whole) == (b"lo", True)
    assert received.trailers == [(b"x-sum", b"1")], "RFC 9110, section 6.5.1"
    state.finish_response()
    assert target(receive(state, b"")) == b"/a"


def test_queues_pipelined_requests() -> None:
    state = make_state()
    received = receive(state, GET + POST + b"hello" + CHUNKED + b"0\r\n\r\n" + GET[:20])
    assert target(received) == b"/a"
    for expected in (b"/b", b"/c"):
        assert state.unread
        state.finish_response()
        received = receive(state, b"")
        assert (target(received), received.whole) == (expected, True)
    state.finish_response()
    assert receive(state, b"").request is None
    assert (state.state, state.unread) == (HEAD, b"")
    assert target(receive(state, GET[20:])) == b"/a"


def test_buffers_bytes_during_response() -> None:
    state = make_state()
    receive(state, GET)
    assert receive(state, GET[:5]).request is None
    assert receive(state, GET[5:]).request is None
    assert state.state is ANSWER
    state.finish_response()
    assert target(receive(state, b"")) == b"/a"


@pytest.mark.parametrize("body", [b"hello", b"GET /"])
def test_discards_body_after_early_response(body: bytes) -> None:
    state = make_state()
    receive(state, POST + body[:1])
    state.finish_response()
    assert state.state is REST
    received = receive(state, body[1:3])
    assert (received.request, received.body, state.state) == (None, b"", REST)
    received = receive(state, body[3:] + GET)
    assert (target(received), state.state) == (b"/a", ANSWER)


def test_discards_chunked_body_after_early_response() -> None:
    state = make_state()
    receive(state, CHUNKED + b"5\r\nhe")
    state.finish_response()
    received = receive(state, b"llo\r\n0\r\nX: GET /evil HTTP/1.1\r\n\r\n" + GET)
    assert target(received) == b"/a"


def test_rejects_malformed_discarded_body() -> None:
    state = make_state()
    receive(state, CHUNKED + b"5\r\nhe")
    state.finish_response()
    assert isinstance(receive(state, b"llo\r\nnonsense\r\n").error, BadRequestError)


def test_passes_early_bytes_to_tunnel() -> None:
    state = make_state()
    received = receive(state, UPGRADE + b"early ")
    assert (received.request is not None and received.request.upgrade, received.whole) == (b"echo", True)
    receive(state, b"bytes")
    assert state.stop_parsing(TUNNEL) == b"early bytes"
    assert (state.state, state.unread) == (TUNNEL, b"")


def test_declined_upgrade_keeps_http() -> None:
    state = make_state()
    receive(state, UPGRADE + GET)
    state.finish_response()
    assert target(receive(state, b"")) == b"/a"


@pytest.mark.parametrize(
    "head",
    [
        UPGRADE.replace(b"echo", b"h2c").replace(b"Upgrade\r\n", b"Upgrade, HTTP2-Settings\r\n"),
        UPGRADE.replace(b"GET", b"POST").replace(b"Host", b"Content-Length: 3\r\nHost") + b"abc",
        UPGRADE.replace(b"HTTP/1.1", b"HTTP/1.0"),
        UPGRADE.replace(b"Connection: Upgrade", b"Connection: keep-alive"),
    ],
    ids=["h2c", "with a body", "HTTP/1.0", "not named by Connection"],
)
def test_ignores_unsupported_upgrade(head: bytes) -> None:
    received = receive(make_state(), head)
    assert received.request is not None
    assert (received.request.upgrade, received.whole) == (b"", True)
    assert b"upgrade" not in received.request.outgoing.lower()


def test_upgrades_to_websocket_but_not_h2c() -> None:
    received = receive(make_state(), UPGRADE.replace(b"echo", b"h2c, websocket"))
    assert received.request is not None
    assert received.request.upgrade == b"websocket"
    assert b"\r\nupgrade: websocket\r\nconnection: upgrade\r\n" in received.request.outgoing


def test_forwards_expect_only_with_body() -> None:
    expects = b"Expect: 100-continue\r\n\r\n"
    waiting = receive(make_state(), POST[:-2] + expects).request
    assert waiting is not None
    assert waiting.info.expects_continue
    assert b"\r\nexpect: 100-continue\r\n" in waiting.outgoing
    bodiless = receive(make_state(), GET[:-2] + expects).request
    assert bodiless is not None
    assert bodiless.body is None
    assert b"expect" not in bodiless.outgoing


# Limits


def test_rejects_oversized_content_length() -> None:
    received = receive(make_state(max_body=4), POST)
    assert isinstance(received.error, BodyTooLargeError)


@pytest.mark.parametrize("parts", [1, 3])
def test_limits_total_chunked_size(parts: int) -> None:
    state = make_state(max_body=5)
    received = receive(state, CHUNKED)
    for _ in range(parts):
        assert received.error is None
        received = receive(state, b"%x\r\n%b\r\n" % (6 // parts, b"x" * (6 // parts)))
    assert isinstance(received.error, BodyTooLargeError)
    exact = receive(make_state(max_body=5), CHUNKED + b"5\r\nhello\r\n0\r\n\r\n")
    assert (exact.error, exact.whole) == (None, True)


@pytest.mark.parametrize("pieces", [1, 7])
def test_limits_head_size(pieces: int) -> None:
    for pad, refused in ((900, False), (1100, True)):
        state = make_state(max_head=1024)
        head = GET[:-2] + b"X: " + b"x" * pad + b"\r\n\r\n"
        size = -(-len(head) // pieces)
        error = None
        for place in range(0, len(head), size):
            error = error or receive(state, head[place : place + size]).error
        assert isinstance(error, HeadTooLargeError) is refused


def test_rejects_long_target_early() -> None:
    error = receive(make_state(max_head=1024, max_target=100), b"GET /" + b"x" * 2000).error
    assert isinstance(error, HeadTooLargeError)
    assert error.status == 414


@pytest.mark.parametrize(
    ("begin", "kind"),
    [
        (b"\x16\x03\x01", BadRequestError),
        (b"GET /x y", BadRequestError),
        (b"GARBAGE\r\n", BadRequestError),
        (b"FETCH /\xe9 y", BadRequestError),
        (b"X" * 65, UnsupportedFeatureError),
        (b"CONNECT x:1 HTTP/1.1\r\nHost: x\r\n\r\n", UnsupportedFeatureError),
    ],
)
def test_rejects_invalid_request_line_early(begin: bytes, kind: type[Exception]) -> None:
    assert isinstance(receive(make_state(), begin).error, kind)


def test_limits_trailers() -> None:
    state = make_state(max_head=1024)
    receive(state, CHUNKED + b"1\r\nx\r\n0\r\n")
    error = None
    for _ in range(200):
        error = error or receive(state, b"X-Trailer: 0123456789\r\n").error
    assert isinstance(error, HeadTooLargeError)
    assert error.status == 431


def test_closing_discards_buffer() -> None:
    state = make_state()
    receive(state, GET + GET)
    state.stop_parsing(CLOSING)
    assert (state.state, state.unread) == (CLOSING, b"")


def test_validates_each_split_head_from_its_start():
    state = make_state()
    for method in (b"GET", b"LIST"):
        assert state.read_request(method + b" / HTTP/1.1\r\n") is None
        assert state.read_request(b"Host: x\r\n\r\n").method == method
        state.finish_response()
