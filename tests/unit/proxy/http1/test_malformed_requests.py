"""Ambiguous and malformed HTTP/1 requests are rejected (RFC 9112)."""

import pytest

from loadbalancer.errors import LoadBalancerError
from tests.support.proxy.http1_server import make_state, receive
from tests.support.proxy.rig import proxy_rig


def parse_error(data: bytes) -> LoadBalancerError | None:
    """Return the error that the server state machine reports for the data, or None."""
    return receive(make_state(), data).error


AMBIGUOUS_HEADERS = {
    "length and chunks": b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n",
    "chunks and length": b"Transfer-Encoding: chunked\r\nContent-Length: 5\r\n",
    "two lengths": b"Content-Length: 5\r\nContent-Length: 6\r\n",
    "two equal lengths": b"Content-Length: 5\r\nContent-Length: 5\r\n",
    "a list of lengths": b"Content-Length: 5, 5\r\n",
    "a signed length": b"Content-Length: +5\r\n",
    "a negative length": b"Content-Length: -5\r\n",
    "a hexadecimal length": b"Content-Length: 0x5\r\n",
    "an empty length": b"Content-Length:\r\n",
    "chunked twice": b"Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n",
    "chunked not last": b"Transfer-Encoding: chunked, identity\r\n",
    "something before chunked": b"Transfer-Encoding: gzip, chunked\r\n",
    "nearly chunked": b"Transfer-Encoding: xchunked\r\n",
    "identity": b"Transfer-Encoding: identity\r\n",
    "chunked with a tab": b"Transfer-Encoding:\x0bchunked\r\n",
    "a bare line feed": b"X-A: 1\nContent-Length: 5\r\n",
    "a folded header": b"X-A: 1\r\n Content-Length: 5\r\n",
    "a space before the colon": b"Content-Length : 5\r\n",
    "a header without a name": b": x\r\n",
    "a NUL in a value": b"X-A: a\x00b\r\n",
    "a control character in a value": b"X-A: a\x01b\r\n",
    "two hosts": b"Host: y\r\n",
}


@pytest.mark.parametrize("header", AMBIGUOUS_HEADERS.values(), ids=AMBIGUOUS_HEADERS.keys())
def test_rejects_ambiguous_framing(header: bytes) -> None:
    error = parse_error(b"POST /smuggled HTTP/1.1\r\nHost: x\r\n" + header + b"\r\nhello")
    assert error is not None
    assert error.status in (400, 501)


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (b"GET /x HTTP/1.1\r\n\r\n", 400),  # no Host
        (b"GET /x\r\n\r\n", 400),
        (b"GET /x HTTP/0.9\r\nHost: x\r\n\r\n", 400),
        (b"GET /x HTTP/2.0\r\nHost: x\r\n\r\n", 400),
        (b"get /x HTTP/1.1\r\nHost: x\r\n\r\n", 400),
        (b"GET /x\x00y HTTP/1.1\r\nHost: x\r\n\r\n", 400),
        (b"GET /x y HTTP/1.1\r\nHost: x\r\n\r\n", 400),
        (b"GET /x#y HTTP/1.1\r\nHost: x\r\n\r\n", 400),
        (b"GET /x HTTP/1.1\r\nHost: a b\r\n\r\n", 400),
        (b"GET /x HTTP/1.1\r\nHost: x\r\n" + b"X-A: 1\r\n" * 300 + b"\r\n", 431),
    ],
)
def test_rejects_malformed_request(data: bytes, status: int) -> None:
    error = parse_error(data)
    assert error is not None
    assert error.status == status


@pytest.mark.parametrize(
    "body", [b"5\nhello\r\n", b"zz\r\n", b"fffffffffffffffff\r\n", b"5 \r\nhello\r\n", b"2\r\nabc\r\n"]
)
def test_rejects_malformed_chunks(body: bytes) -> None:
    head = b"POST /chunks HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
    error = parse_error(head + body + b"0\r\n\r\n")
    assert error is not None
    assert error.status == 400


@pytest.mark.parametrize("method", [b"GET", b"HEAD"])
@pytest.mark.parametrize("rest", [b"/" * 501 + b" HTTP/1.1\r\nHost: x\r\n\r\n", b"/ HTTP/1.1\r\n\r\n"])
async def test_rejection_of_head_has_no_body(method: bytes, rest: bytes) -> None:
    """Clients mistake a body for a second response, and report that instead of the status."""
    async with proxy_rig(max_target=500) as proxy:
        client = proxy.connect_client()
        client.send(method + b" " + rest)
        await proxy.settle()
        head, _, body = client.written.partition(b"\r\n\r\n")
        client.disconnect()
    assert head.startswith(b"HTTP/1.1 4")
    assert bool(body) == (method == b"GET")
