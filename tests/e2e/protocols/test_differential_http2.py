"""Sends unusual requests of HTTP/2 to the load balancer and to nginx, both in front of the same replica.

If both accept a request, the replica must get the same from both: a request by HTTP/2 has one meaning by
HTTP/1.1. nginx also refuses some valid requests, such as those with a Host beside an equal `:authority`.
"""

import json
import shutil
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from loadbalancer.proxy.http2.frames import PREFACE
from loadbalancer.proxy.message.raw_head import Header
from tests.support.differential import ProxyPorts, exchange, run_beside_nginx
from tests.support.proxy.http2_frames import (
    DATA,
    END_STREAM,
    GOAWAY,
    HEADERS,
    RST,
    SETTINGS,
    frame,
    headers,
    parse_frames,
)

pytestmark = pytest.mark.skipif(shutil.which("nginx") is None, reason="nginx is not installed")

METHODS = [b"GET", b"POST", b"PUT", b"DELETE", b"HEAD", b"get", b"G ET", b"GET /smuggled HTTP/1.1\r\n", b""]
PATHS = [
    b"/x",
    b"/x?y=z",
    b"//x",
    b"/a/../b",
    b"/\xc3\xa9",
    b"/x y",
    b"/x#y",
    b"x",
    b"",
    b"*",
    b"/x\r\nX-A: b",
    b"/\0",
]
SCHEMES = [b"http", b"https", b"", b"ftp"]
AUTHORITIES = [b"x", b"x:80", b"[::1]", b"", b"a, b", b"x\r\nX-A: b", b"user@x"]

FIELDS: list[Header] = [
    *((b"host", b"x"), (b"host", b"other"), (b"content-length", b"5"), (b"content-length", b"0")),
    *((b"content-length", b"+5"), (b"content-length", b"5, 5"), (b"content-length", b"50")),
    *((b"transfer-encoding", b"chunked"), (b"connection", b"close"), (b"upgrade", b"h2c")),
    *(
        (b"te", b"trailers"),
        (b"te", b"gzip"),
        (b"x-a", b"b"),
        (b"X-A", b"b"),
        (b"x a", b"b"),
        (b"x-a:", b"b"),
    ),
    *((b"x-a", b"b\r\ncontent-length: 3"), (b"x-a", b"b\0"), (b"x-a", b"\xff"), (b"x-a\r\nx-b", b"c")),
    *((b"cookie", b"a=1"), (b"cookie", b"b=2"), (b":path", b"/other"), (b":unknown", b"x"), (b"", b"x")),
]

Fields = list[Header]
Request = tuple[Fields, list[bytes]]
"""The fields of a request, and the parts of its body."""


@pytest.fixture(scope="module")
def both(lane: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProxyPorts]:
    with run_beside_nginx(tmp_path_factory.mktemp("nginx"), "odd", lane, http2=True) as running:
        yield running


def is_stream_finished(received: bytes) -> bool:
    """Whether the server has ended the first stream, or the connection."""
    start = 0
    while start + 9 <= len(received):
        size, kind, flags = (
            int.from_bytes(received[start : start + 3]),
            received[start + 3],
            received[start + 4],
        )
        start += 9 + size
        if start > len(received):
            return False
        if kind in (RST, GOAWAY) or (kind in (HEADERS, DATA) and flags & END_STREAM):
            return True
    return False


def parsed_request(port: int, request: Request) -> tuple[Any, ...] | None:
    """Send a request, and return how the replica has read it: method, target, length and hash of the body."""
    fields, body = request
    data = PREFACE + frame(SETTINGS) + headers(1, fields, ends=not body)
    data += b"".join(frame(DATA, 0, 1, part) for part in body[:-1])
    data += b"".join(frame(DATA, END_STREAM, 1, part) for part in body[-1:])
    received = exchange(port, data, is_stream_finished)
    whole = 0
    while whole + 9 <= len(received) and whole + 9 + int.from_bytes(received[whole : whole + 3]) <= len(
        received
    ):
        whole += 9 + int.from_bytes(received[whole : whole + 3])
    response = parse_frames(received[:whole]).data.get(1, b"")
    if not response.startswith(b'{"method"'):
        return None
    echo = json.loads(response)
    return echo["method"], echo["target"], echo["length"], echo["sha256"]


@st.composite
def unusual_requests(draw: st.DrawFn) -> Request:
    def usual(values: list[bytes]) -> bytes:
        """Draw the first value most of the time, because one odd thing is enough for a refusal."""
        return draw(st.sampled_from([values[0]] * 2 * len(values) + values))

    control = [
        (b":method", draw(st.sampled_from(METHODS[:4] * 4 + METHODS[4:]))),
        (b":scheme", usual(SCHEMES)),
        (b":path", usual(PATHS)),
        (b":authority", usual(AUTHORITIES)),
    ]
    return control + draw(st.lists(st.sampled_from(FIELDS), max_size=3)), draw(
        st.sampled_from([[], [b"hello"], [b"he", b"", b"llo"], [b""], [b"GET /smuggled HTTP/1.1\r\n\r\n"]])
    )


VALID_FIELDS: Fields = [
    (b":method", b"POST"),
    (b":scheme", b"http"),
    (b":path", b"/x"),
    (b":authority", b"x"),
]


@given(unusual_requests())
@example((VALID_FIELDS, [b"he", b"", b"llo"]))
@example(([*VALID_FIELDS, (b"content-length", b"5")], [b"hello"]))
@example(([*VALID_FIELDS, (b"content-length", b"0")], [b"GET /smuggled HTTP/1.1\r\n\r\n"]))
def test_translates_requests_like_nginx(both: ProxyPorts, request: Request) -> None:
    ours = parsed_request(both.ours, request)
    if ours is not None:
        assert parsed_request(both.nginx, request) in (None, ours)


@pytest.mark.parametrize("body", [[], [b"hello"], [b"he", b"llo"]])
def test_both_accept_plain_requests(both: ProxyPorts, body: list[bytes]) -> None:
    ours = parsed_request(both.ours, (VALID_FIELDS, body))
    assert ours is not None
    assert ours == parsed_request(both.nginx, (VALID_FIELDS, body))
