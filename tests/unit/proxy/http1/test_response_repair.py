"""Which defects of an HTTP/1.1 response are repaired, and what the error says about the others."""

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.proxy.http1.client import Http1ClientState
from loadbalancer.proxy.message.raw_head import parse_headers
from tests.support.proxy.rig import proxy_rig

OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n"

in_any_packets = pytest.mark.parametrize("packet_bytes", [1, 7, 10_000])


def receive(data, packet_bytes):
    """Return the chunks of a response, up to the first one with an error."""
    state = Http1ClientState("S1")
    state.on_request_sent(b"GET")

    chunks = []
    for start in range(0, len(data), packet_bytes):
        chunks.append(state.receive(data[start : start + packet_bytes]))
        if chunks[-1].error is not None:
            break
    return chunks


@in_any_packets
@pytest.mark.parametrize(
    ("sent", "value"),
    [
        (b"a;\r\n  b;\r\n\tc", b"a; b; c"),
        (b"a;\n    b", b"a; b"),
        (b"\r\n a\r\n ", b"a"),
        (b"a\r\n Content-Length: 9", b"a Content-Length: 9"),
        (b'filename="a\x01b\x1f\x7fc"', b'filename="a b  c"'),
        (b"\x0ba\tb\xff\x0c", b"a\tb\xff"),
    ],
)
def test_repairs_a_value(sent, value, packet_bytes):
    chunks = receive(OK + b"X-A: %b\r\nDate: now\r\nContent-Length: 2\r\n\r\nok" % sent, packet_bytes)

    (head,) = [chunk.head for chunk in chunks if chunk.head]
    assert parse_headers(head.outgoing) == [(b"X-A", value), (b"Date", b"now"), (b"Content-Length", b"2")]
    assert b"".join(chunk.body for chunk in chunks) == b"ok"
    assert chunks[-1].is_complete


@pytest.mark.wording
@in_any_packets
@pytest.mark.parametrize(
    ("head", "words"),
    [
        (b"SSH-2.0-secret", "not HTTP"),
        (b"HTTP/1.1  200 secret", "status line"),
        (b"HTTP/1.2 200 secret", "HTTP version"),
        (OK + b" X-A: secret", "before its first header"),
        (OK + b"X-A : secret", "in a header name, after 'X-A'"),
        (OK + b"Location https://secret.example", "in a header name, after 'Location'"),
        (OK + b"X-A: 1\r\n: secret", "invalid header name, after the header X-A"),
        (OK + b"X-A: 1\nsecret", "no colon, after the header X-A"),
        (OK + b"secret", "no colon, after the status line"),
        (OK + b"X-A: secret\0", "NUL or a carriage return in the header X-A"),
        (OK + b"X-A: 1\r\n secret\rX-B: 2", "NUL or a carriage return in the header X-A"),
        (OK + b"Content-Length: secret", "Content-Length that is not a valid number"),
        (OK + b"Content-Length: 1\r\nContent-Length: 2", "different values of Content-Length"),
        (OK + b"Content-Length: 2\x01", "control character in the header Content-Length"),
        (OK + b"Content-Length: 2\r\r\nContent-Length: 2", "carriage return in the header Content-Length"),
        (CHUNKED + b"Content-Length: 2\rX-A: secret", "carriage return in the header Content-Length"),
        (OK + b"Content-Length:\r\n 2", "Content-Length on more than one line"),
        (CHUNKED + b"X-A: 1\r\nContent-Length: 2\r\n secret", "Content-Length on more than one line"),
        (OK + b"Transfer-Encoding: \x0bchunked", "control character in the header Transfer-Encoding"),
        (OK + b"Transfer-Encoding:\r\n chunked", "Transfer-Encoding on more than one line"),
        (OK + b"Transfer-Encoding: secret", "Transfer-Encoding other than"),
        (OK + b"Transfer-Encoding: secret\r\nContent-Length: 2", "Transfer-Encoding other than"),
        (OK + b"Connection: secret,\r\n close", "Connection on more than one line"),
        (OK + b"Upgrade: secret\x01", "control character in the header Upgrade"),
    ],
)
def test_error_names_the_defect_but_no_value(head, words, packet_bytes):
    error = receive(head + b"\r\n\r\n", packet_bytes)[-1].error

    assert error.code is ErrorCode.UPSTREAM_INVALID_RESPONSE
    assert words in str(error)
    assert "secret" not in str(error)


@pytest.mark.parametrize("start", [b"-ERR", b"HTTP/1.1 OK\r\n", OK + b"no colon\r\n"])
def test_does_not_wait_for_the_rest_of_an_invalid_head(start):
    assert receive(start, 1)[-1].error is not None


@in_any_packets
def test_drops_only_hop_by_hop_and_framing_trailers(packet_bytes):
    kept = [(b"retry-after", b"3"), (b"location", b"/a"), (b"x-request-id", b"7"), (b"date", b"now")]
    lines = b"".join(b"%b: %b\r\n" % field for field in kept)
    lines += b"Keep-Alive: 1\r\nTrailer: a\r\nUpgrade: b\r\nX-Hop: 1\r\nX-File: a\x01b\r\n"

    chunks = receive(CHUNKED + b"Connection: x-hop\r\n\r\n0\r\n%b\r\n" % lines, packet_bytes)

    assert chunks[-1].trailers == [*kept, (b"x-file", b"a b")]


@pytest.mark.parametrize("value", [b"a\0b", b"a\rb"])
def test_rejects_a_trailer_that_could_be_split(value):
    assert receive(CHUNKED + b"\r\n0\r\nX-A: %b\r\n\r\n" % value, 10_000)[-1].error is not None


@pytest.mark.parametrize("is_one_packet", [True, False])
async def test_response_header_option_removes_trailers_of_its_names(is_one_packet):
    head = CHUNKED + b"\r\n"
    body = b"0\r\nX_Debug: 1\r\nX-Frame-Options: none\r\nX-Sum: 1\r\n\r\n"

    async with proxy_rig(answer_header=["X-Debug:", "X-Frame-Options: DENY"]) as rig:
        replica, client = rig.add_idle_connection(), rig.connect_client()
        client.send(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        for packet in [head + body] if is_one_packet else [head, body]:
            await rig.settle()
            replica.send(packet)
        await rig.settle()

    assert client.written.endswith(b"\r\n\r\n0\r\nx-sum: 1\r\n\r\n")


@pytest.mark.parametrize("status", [b"200", b"404"])
async def test_response_header_of_a_route_removes_trailers_of_its_names(status):
    async with proxy_rig(route={"/a": {"answer_header": ["X-Debug:"]}}) as rig:
        replica, client = rig.add_idle_connection(), rig.connect_client()
        client.send(b"GET /a HTTP/1.1\r\nHost: x\r\n\r\n")
        await rig.settle()
        replica.send(CHUNKED.replace(b"200", status) + b"\r\n0\r\nX-Debug: 1\r\nX-Sum: 1\r\n\r\n")
        await rig.settle()

    assert client.written.endswith(b"\r\n\r\n0\r\nx-sum: 1\r\n\r\n")
