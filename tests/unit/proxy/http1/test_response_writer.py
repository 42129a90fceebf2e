"""Writing responses for HTTP/1.0 and HTTP/1.1 clients."""

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import UpstreamProtocolError
from loadbalancer.local_response import failure_response
from loadbalancer.proxy.http1.response_writer import ResponseWriter
from loadbalancer.proxy.message.raw_head import Header
from loadbalancer.proxy.message.response import (
    MalformedResponseError,
    ResponseChunk,
    ResponseHead,
    parse_response_head,
    to_response_chunk,
)
from tests.support.proxy.rig import parse_request


class WriterRig:
    """Writes the response to one request."""

    def __init__(self, *, http_1_1: bool = True, upgrade: bytes = b"") -> None:
        head = b"GET / HTTP/1.%d\r\nHost: x\r\nConnection: keep-alive, upgrade\r\nUpgrade: %b\r\n\r\n"
        self._request, self._writer = parse_request(head % (http_1_1, upgrade)), ResponseWriter()

    @property
    def keep_alive(self) -> bool:
        return self._writer.keep_alive

    def write(self, answered: ResponseChunk, *, last: bool) -> bytes:
        self._writer.keep_alive &= not last
        return self._writer.write(self._request, answered)


def parse_head(*lines: str, status: str = "200 OK", method: str = "GET") -> ResponseHead:
    head = "\r\n".join([f"HTTP/1.1 {status}", "Date: then", *lines, "", ""])
    return parse_response_head(head.encode(), method == "HEAD")


def write_head(made: WriterRig, head: ResponseHead, *, last: bool = False) -> bytes:
    return made.write(ResponseChunk(head=head), last=last)


def write_end(made: WriterRig, trailers: list[Header] | None = None) -> bytes:
    return made.write(ResponseChunk(trailers=trailers or []), last=False)


def test_writes_complete_response_at_once() -> None:
    writer = WriterRig()
    response = ResponseChunk(head=parse_head("Content-Length: 4"), body=b"abcd", trailers=[])
    assert writer.write(response, last=False) == (
        b"HTTP/1.1 200 OK\r\nDate: then\r\nContent-Length: 4\r\n\r\nabcd"
    )
    assert writer.keep_alive


def test_preserves_chunks_and_trailers() -> None:
    writer = WriterRig()
    head = write_head(writer, parse_head("Transfer-Encoding: chunked", "Trailer: x-sum"))
    assert head.endswith(b"\r\nTrailer: x-sum\r\ntransfer-encoding: chunked\r\n\r\n")
    assert writer.write(ResponseChunk(body=b"hello"), last=False) == b"5\r\nhello\r\n"
    assert write_end(writer, [(b"x-sum", b"1")]) == b"0\r\nx-sum: 1\r\n\r\n"
    assert writer.keep_alive


def test_chunks_close_delimited_body() -> None:
    writer = WriterRig()
    assert b"\r\ntransfer-encoding: chunked\r\n" in write_head(writer, parse_head("X: y"))
    assert writer.keep_alive


@pytest.mark.parametrize("framing", ["Transfer-Encoding: chunked", "X: y"])
def test_http10_gets_close_delimited_body(framing: str) -> None:
    """RFC 9112, section 6.1."""
    writer = WriterRig(http_1_1=False)
    head = write_head(writer, parse_head(framing))
    assert b"transfer-encoding" not in head
    assert head.endswith(b"\r\nconnection: close\r\n\r\n")
    assert writer.write(ResponseChunk(body=b"hello"), last=False) == b"hello"
    assert write_end(writer, [(b"x-sum", b"1")]) == b""
    assert not writer.keep_alive


def test_http10_gets_keep_alive_header() -> None:
    assert b"\r\nconnection: keep-alive\r\n" in write_head(
        WriterRig(http_1_1=False), parse_head("Content-Length: 1")
    )


def test_last_response_has_connection_close() -> None:
    writer = WriterRig()
    assert b"\r\nconnection: close\r\n" in write_head(writer, parse_head("Content-Length: 0"), last=True)
    assert not writer.keep_alive


@pytest.mark.parametrize(
    ("status", "method", "lines", "told"),
    [
        ("200 OK", "HEAD", ["Content-Length: 7"], b"Content-Length: 7"),
        ("200 OK", "HEAD", ["Transfer-Encoding: chunked"], None),
        ("200 OK", "HEAD", [], None),
        ("304 Not Modified", "GET", ["Content-Length: 7"], b"Content-Length: 7"),
        ("204 No Content", "GET", ["Content-Length: 7"], None),
        ("204 No Content", "GET", ["Transfer-Encoding: chunked"], None),
    ],
)
def test_responses_without_body(status: str, method: str, lines: list[str], told: bytes | None) -> None:
    """RFC 9110, sections 8.6 and 9.3.2; RFC 9112, section 6.1."""
    writer = WriterRig()
    data = write_head(writer, parse_head(*lines, status=status, method=method))
    framing = [line for line in data.split(b"\r\n") if line[:6].lower() in (b"conten", b"transf")]
    assert framing == ([told] if told else [])
    assert data.endswith(b"\r\n\r\n")
    assert write_end(writer) == b""
    assert writer.keep_alive


def test_drops_hop_by_hop_headers() -> None:
    head = parse_head(
        "Connection: X-Hop, keep-alive", "Keep-Alive: timeout=5", "X-Hop: 1", "Content-Length: 0"
    )
    assert write_head(WriterRig(), head) == b"HTTP/1.1 200 OK\r\nDate: then\r\nContent-Length: 0\r\n\r\n"


def test_adds_missing_date_and_reason() -> None:
    head = parse_response_head(b"HTTP/1.1 404\r\nContent-Length: 0\r\n\r\n", False)
    assert write_head(WriterRig(), head).startswith(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\ndate: ")


@pytest.mark.parametrize("agreed", ["echo", "ECHO", "chat/1"])
def test_accepts_requested_upgrade(agreed: str) -> None:
    writer = WriterRig(upgrade=b"echo, chat/1")
    head = parse_head(
        f"Upgrade: {agreed}", "Connection: Upgrade", "Transfer-Encoding: chunked", status="101 S"
    )
    assert write_head(writer, head) == (
        f"HTTP/1.1 101 S\r\nDate: then\r\nconnection: upgrade\r\nupgrade: {agreed}\r\n\r\n".encode()
    ), "no framing in 1xx (RFC 9112, section 6.1)"


@pytest.mark.parametrize(
    ("asked", "agreed"),
    [(b"", "Upgrade: echo"), (b"echo", "Upgrade: other"), (b"echo", "X: y"), (b"echo", "Upgrade: echo, h2c")],
)
def test_rejects_unrequested_upgrade(asked: bytes, agreed: str) -> None:
    """RFC 9110, section 15.2.2."""
    with pytest.raises((MalformedResponseError, UpstreamProtocolError)):
        write_head(WriterRig(upgrade=asked), parse_head(agreed, "Connection: Upgrade", status="101 Switch"))


@pytest.mark.parametrize("head_only", [False, True])
@pytest.mark.parametrize("last", [False, True])
def test_writes_local_response(head_only: bool, last: bool) -> None:
    writer = WriterRig()
    data = writer.write(
        to_response_chunk(failure_response(503, "not now", code=ErrorCode.PAUSED), head_only), last=last
    )
    assert data.startswith(b"HTTP/1.1 503 Service Unavailable\r\n")
    assert data.endswith(b"}") is not head_only
    assert (b"\r\nconnection: close\r\n" in data) is last
    assert writer.keep_alive is not last
