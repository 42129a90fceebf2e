"""Compares the load balancer with nginx on unusual responses, upgrades and early responses.

If both pass an answer on, the client must read it in the same way. One known difference is left out: nginx
passes on a 101 that the client did not ask for, which the load balancer refuses (RFC 9110, section 15.2.2).
"""

import contextlib
import re
import shutil
from collections.abc import Iterator

import httptools
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from tests.support.differential import ProxyPorts, exchange, run_beside_nginx
from tests.support.proxy.messages import read_messages
from tests.support.raw import parse_statuses
from tests.support.raw import scripted_request as asking_for

pytestmark = pytest.mark.skipif(shutil.which("nginx") is None, reason="nginx is not installed")

STATUS_LINES = [
    *(b"HTTP/1.1 200 OK", b"HTTP/1.1 204 No Content", b"HTTP/1.1 304 Not Modified", b"HTTP/1.0 200 OK"),
    *(b"HTTP/1.1 404 Not Found", b"HTTP/1.1 503 Busy", b"HTTP/1.1 200", b"HTTP/1.1 200 ", b"HTTP/1.1 099 X"),
    *(b"HTTP/1.1 2000 OK", b"HTTP/1.1 20 OK", b"HTTP/2.0 200 OK", b"http/1.1 200 OK", b"HTTP/1.1  200 OK"),
]

HEADER_LINES = [
    *(b"Content-Length: 5", b"Content-Length: 0", b"Content-Length: 05", b"Content-Length: +5"),
    *(b"Content-Length: 5, 5", b"Content-Length : 5", b"Content-Length: 5 ", b"content-length:5"),
    *(b"Content-Length: 50", b"Content-Length: 0x5", b"Content_Length: 5"),
    *(b"Transfer-Encoding: chunked", b"Transfer-Encoding: Chunked", b"Transfer-Encoding: gzip, chunked"),
    *(b"Transfer-Encoding: identity", b"Transfer-Encoding : chunked", b"Transfer_Encoding: chunked"),
    *(b"Connection: close", b"Connection: keep-alive", b"Keep-Alive: timeout=5", b"Trailer: X-Sum"),
    *(b"X-A: b", b"X-A:", b"X-A: \xff", b" folded", b"NoColon", b"Content-Type: text/event-stream"),
]

BODIES = [
    *(b"", b"hello", b"hello, more", b"5\r\nhello\r\n0\r\n\r\n", b"5;a=b\r\nhello\r\n0\r\nX-Sum: 1\r\n\r\n"),
    *(b"5\nhello\n0\n\n", b"05\r\nhello\r\n00\r\n\r\n", b"+5\r\nhello\r\n0\r\n\r\n", b"5\r\nhell"),
    *(b"FFFFFFFFFFFFFFFFF\r\nhello\r\n0\r\n\r\n", b"5\r\nhelloX\r\n0\r\n\r\n"),
]

HINT = b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"

ParsedResponse = tuple[int, bytes, bool]
"""Status and body of a final answer, and whether it is complete."""


@pytest.fixture(scope="module")
def told(lane: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProxyPorts]:
    """Run both in front of the scripted replica."""
    with run_beside_nginx(tmp_path_factory.mktemp("nginx"), "scripted", lane) as running:
        yield running


def parse_final_response(answer: bytes) -> ParsedResponse | None:
    """The final answer as a client reads it, or None if there is none or the proxy itself refuses."""
    with contextlib.suppress(httptools.HttpParserError):
        final = [
            message
            for message in read_messages(answer, httptools.HttpResponseParser)
            if message.start_line and message.start_line[0] > 199
        ]
        if final and final[0].start_line[0] not in (400, 502, 504):
            return final[0].start_line[0], final[0].body, final[0].is_complete
    return None


@st.composite
def unusual_responses(draw: st.DrawFn) -> bytes:
    lines = draw(st.lists(st.sampled_from(HEADER_LINES), max_size=3))
    if draw(st.booleans()):
        lines = [draw(st.sampled_from(HEADER_LINES[:1] + HEADER_LINES[11:12])), *lines]
    hint = draw(st.sampled_from([b""] * 3 + [HINT]))
    end = draw(st.sampled_from([b"\r\n"] * 8 + [b"\n"]))
    return (
        hint
        + end.join([draw(st.sampled_from(STATUS_LINES)), *lines, b"", b""])
        + draw(st.sampled_from(BODIES))
    )


@given(unusual_responses(), st.sampled_from([b"1.1", b"1.1", b"1.0"]))
@example(
    b"HTTP/1.1 200 OK\r\nContent-Length: 40\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
    b"1.1",
)
@example(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello, more", b"1.1")
@example(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhell", b"1.1")
def test_relays_responses_like_nginx(told: ProxyPorts, answer: bytes, version: bytes) -> None:
    asked = asking_for(answer, b"X-Then: close", version=version)
    # nginx ignores a list of identical lengths, which stands for one length (RFC 9110, section 8.6).
    for_nginx = asking_for(answer.replace(b"Length: 5, 5", b"Length: 5"), b"X-Then: close", version=version)
    ours, nginx = (
        parse_final_response(exchange(told.ours, asked)),
        parse_final_response(exchange(told.nginx, for_nginx)),
    )
    if ours is None or nginx is None:
        return
    if ours[2] or version == b"1.0":
        assert ours[:2] == nginx[:2]
    else:  # an incomplete answer: the length of the part that arrives is not defined
        assert ours[0] == nginx[0]
        assert not nginx[2] or b"\r\ntransfer-encoding" not in answer.lower()


@pytest.mark.parametrize("line", STATUS_LINES[:6])
@pytest.mark.parametrize("framing", [HEADER_LINES[0], HEADER_LINES[11]])
def test_both_relay_plain_responses(told: ProxyPorts, line: bytes, framing: bytes) -> None:
    bodiless = line.split(b" ")[1] in (b"204", b"304")
    body = b"" if bodiless else b"hello" if framing is HEADER_LINES[0] else b"5\r\nhello\r\n0\r\n\r\n"
    asked = asking_for(b"\r\n".join([line, framing, b"", b""]) + body)
    ours = parse_final_response(exchange(told.ours, asked))
    assert ours is not None, "or the test above says nothing"
    assert ours == parse_final_response(exchange(told.nginx, asked))


# -- upgrades -----------------------------------------------------------------------------------------

UPGRADE_HEADERS = [
    (b"Connection: Upgrade", b"Upgrade: echo"),
    (b"Connection: keep-alive, upgrade", b"Upgrade: Echo"),
    (b"Connection: upgrade", b"Upgrade: websocket, echo"),
    (b"Connection: Upgrade, HTTP2-Settings", b"Upgrade: h2c", b"HTTP2-Settings: AAM"),
    (b"Upgrade: echo",),
    (b"Connection: Upgrade",),
]

UPGRADE_RESPONSES = [
    b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n",
    b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\nX-A: b\r\n\r\n",
    b"HTTP/1.1 426 Upgrade Required\r\nUpgrade: other\r\nContent-Length: 2\r\n\r\nno",
    b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nno",
]


def is_final_response(received: bytes) -> bool:
    """Return whether a whole response has arrived that does not open a tunnel."""
    head, _, body = received.partition(b"\r\n\r\n")
    length = re.search(rb"(?i)\r\ncontent-length: (\d+)", head)
    return length is not None and len(body) >= int(length[1])


@given(
    st.sampled_from(UPGRADE_HEADERS),
    st.sampled_from(UPGRADE_RESPONSES),
    st.sampled_from([b"", b"\x00tunnelled", b"HTTP/1.1 200 OK\r\n\r\n"]),
)
def test_upgrades_like_nginx(told: ProxyPorts, asked: tuple[bytes, ...], agreed: bytes, after: bytes) -> None:
    data = asking_for(agreed + (after if b" 101 " in agreed else b""), *asked, b"X-Then: close", close=False)
    ours = exchange(told.ours, data, is_final_response)
    if b" 101 " not in agreed:
        response = parse_final_response(ours)
        assert response is not None
        assert response == parse_final_response(exchange(told.nginx, data, is_final_response))
    elif asked in UPGRADE_HEADERS[:3]:  # These offer the protocol that the replica switches to.
        nginx = exchange(told.nginx, data)
        assert b"HTTP/1.1 101 " in ours[:13]
        assert b"HTTP/1.1 101 " in nginx[:13]
        assert ours.partition(b"\r\n\r\n")[2] == nginx.partition(b"\r\n\r\n")[2] == after
    else:
        assert parse_statuses(ours) == [502]


def test_both_open_tunnel(told: ProxyPorts) -> None:
    data = asking_for(UPGRADE_RESPONSES[0] + b"after", *UPGRADE_HEADERS[0], b"X-Then: close", close=False)
    for port in (told.ours, told.nginx):
        assert re.fullmatch(rb"HTTP/1\.1 101 .*\r\n\r\nafter", exchange(port, data), re.DOTALL)


# -- early final answers ------------------------------------------------------------------------------


@given(
    st.sampled_from([b"401 Unauthorized", b"413 Content Too Large", b"200 OK", b"303 See Other"]),
    st.sampled_from([5, 1000, 100_000]),
    st.booleans(),
    st.booleans(),
)
def test_relays_early_response_like_nginx(
    told: ProxyPorts, status: bytes, size: int, expects: bool, chunked: bool
) -> None:
    """RFC 9112, section 9.5: a client watches for an answer while it sends its body."""
    body = b"x" * size
    framing = b"Transfer-Encoding: chunked" if chunked else b"Content-Length: %d" % size
    data = b"%x\r\n%b\r\n0\r\n\r\n" % (size, body) if chunked else body
    lines = [b"X-When: at-once", framing, *([b"Expect: 100-continue"] if expects else [])]
    answer = b"HTTP/1.1 %b\r\nContent-Length: 5\r\nConnection: close\r\n\r\nearly" % status
    asked = asking_for(answer, *lines, method=b"POST", body=data)
    ours, nginx = (
        parse_final_response(exchange(told.ours, asked)),
        parse_final_response(exchange(told.nginx, asked)),
    )
    assert ours == (int(status[:3]), b"early", True)
    assert nginx in (None, ours)
