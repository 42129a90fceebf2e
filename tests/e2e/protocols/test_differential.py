"""Sends unusual requests to the load balancer and to nginx, both in front of the same replica.

If the load balancer accepts a request, nginx must read it in the same way. The reverse is not tested, because
nginx accepts some requests that the load balancer refuses, such as those with bare line feeds.

The requests leave out these known differences:

- nginx decodes paths, and refuses those that leave the root or contain a NUL (`/%2e%2e/`, `/%00`). The load
  balancer passes them on unchanged.
- nginx keeps a tab beside a value as a part of the value (against RFC 9110, section 5.6.3).
- nginx refuses a second Expect (against section 10.1.1).
- nginx does not pass on `OPTIONS *` (section 9.3.7).
"""

import json
import re
import shutil
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st

from tests.support.differential import ProxyPorts, exchange, run_beside_nginx

pytestmark = pytest.mark.skipif(shutil.which("nginx") is None, reason="nginx is not installed")


HEADER_LINES = [
    b"Host: x",
    b"Host: x:80",
    b"Host: [::1]",
    b"Host:x",
    b"host:  x ",
    b"Host: ",
    b"Host: a, b",
    b"Content-Length: 5",
    b"Content-Length: 0",
    b"Content-Length: +5",
    b"Content-Length: 5, 5",
    b"Content-Length: 05",
    b"Content-Length: 0x5",
    b"Content-Length: -1",
    b"Content-Length : 5",
    b"Transfer-Encoding: chunked",
    b"Transfer-Encoding: Chunked",
    b"Transfer-Encoding: gzip, chunked",
    b"Transfer-Encoding: chunked, identity",
    b"Transfer-Encoding: identity",
    b"Transfer-Encoding:  chunked",
    b"Transfer-Encoding: \x0bchunked",
    b"Transfer_Encoding: chunked",
    b"X-A: b",
    b"X-A:",
    b"X-A: \xff",
    b"X-A: a\x00b",
    b"X-A: a\rb",
    b" folded",
    b"X A: b",
    b": nothing",
    b"NoColon",
    b"Expect: 100-continue",
    b"Connection: close",
    b"Connection: keep-alive",
    b"TE: trailers",
]

REQUEST_LINES = [
    b"GET /x HTTP/1.1",
    b"POST /x?y=z HTTP/1.1",
    b"PUT /x HTTP/1.0",
    b"GET http://h/x HTTP/1.1",
    b"GET //x HTTP/1.1",
    b"GET /a/../b HTTP/1.1",
    b"GET /%2e%20 HTTP/1.1",
    b"GET /x y HTTP/1.1",
    b"GET  /x HTTP/1.1",
    b"GET /x  HTTP/1.1",
    b"GET /x HTTP/1.1 ",
    b"GET /x HTTP/2.0",
    b"GET /x HTTP/1.2",
    b"GET /x http/1.1",
    b"GET /x",
    b"get /x HTTP/1.1",
    b"DELETE /\xc3\xa9 HTTP/1.1",
    b"GET x HTTP/1.1",
    b"GET /x#y HTTP/1.1",
    b"GET \t/x HTTP/1.1",
]

BODIES = [
    b"",
    b"hello",
    b"5\r\nhello\r\n0\r\n\r\n",
    b"5;a=b\r\nhello\r\n0\r\nT: 1\r\n\r\n",
    b"5\nhello\n0\n\n",
    b"0x5\r\nhello\r\n0\r\n\r\n",
    b" 5\r\nhello\r\n0\r\n\r\n",
    b"5 \r\nhello\r\n0\r\n\r\n",
    b"+5\r\nhello\r\n0\r\n\r\n",
    b"05\r\nhello\r\n00\r\n\r\n",
    b"-1\r\nhello\r\n0\r\n\r\n",
    b"FFFFFFFFFFFFFFFFF\r\nhello\r\n0\r\n\r\n",
    b"5\r\nhelloX\r\n0\r\n\r\n",
    b"5\r\nhello0\r\n\r\n",
    b"0\r\n\r\nGET /smuggled HTTP/1.1\r\nHost: x\r\n\r\n",
    b"GET /smuggled HTTP/1.1\r\nHost: x\r\n\r\n",
]


@pytest.fixture(scope="module")
def both(lane: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProxyPorts]:
    with run_beside_nginx(tmp_path_factory.mktemp("nginx"), "odd", lane) as running:
        yield running


def parsed_requests(answers: bytes) -> list[tuple[Any, ...]]:
    """Method, target, and length and hash of the body of each request, as the replica has read them."""
    found = [json.loads(body) for body in re.findall(rb'\{"method".*?"hostname": "[^"]*"\}', answers)]
    return [(request["method"], request["target"], request["length"], request["sha256"]) for request in found]


@st.composite
def unusual_requests(draw: st.DrawFn) -> bytes:
    lines = draw(st.lists(st.sampled_from(HEADER_LINES), max_size=4))
    if draw(st.booleans()):
        lines = [b"Host: x", *(line for line in lines if not line.lower().startswith(b"host"))]
    if b"Expect: 100-continue" in lines:
        lines = [line for line in lines if line != b"Expect: 100-continue"] + [b"Expect: 100-continue"]
    ends = draw(st.sampled_from([b"\r\n"] * 8 + [b"\n", b"\r"]))
    return ends.join([draw(st.sampled_from(REQUEST_LINES)), *lines, b"", b""]) + draw(st.sampled_from(BODIES))


@given(unusual_requests())
@example(b"POST /x HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n")
@example(b"GET /x HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nGET /smuggled HTTP/1.1\r\nHost: x\r\n\r\n")
def test_parses_accepted_requests_like_nginx(both: ProxyPorts, lane: str, data: bytes) -> None:
    # Hypercorn's parser makes one of two equal lengths (RFC 9110, section 8.6).
    assume(lane == "fast" or data.lower().count(b"content-length") < 2)
    ours = parsed_requests(exchange(both.ours, data, half_close=True))
    nginx = parsed_requests(exchange(both.nginx, data, half_close=True))
    assert ours == nginx[: len(ours)]


def test_plain_requests_are_accepted_by_both(both: ProxyPorts) -> None:
    for first in REQUEST_LINES[:5]:
        data = first + b"\r\nHost: x\r\nConnection: close\r\n\r\n"
        assert len(parsed_requests(exchange(both.ours, data))) == 1, first
        assert parsed_requests(exchange(both.ours, data)) == parsed_requests(exchange(both.nginx, data))
