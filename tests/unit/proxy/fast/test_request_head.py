"""A request is read alike whatever its connection has carried before, and in a time that its size bounds."""

import time
from contextlib import suppress

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from loadbalancer.errors import LoadBalancerError
from loadbalancer.proxy.fast.request_head import RequestReader
from loadbalancer.proxy.head import fields
from loadbalancer.routing.keys import KeyRule, key_finder
from tests.unit.proxy.fast.messages import heads
from tests.unit.proxy.fast.rig import CLIENT, IDS, LIMITS, make_peer, read

GET = b"GET /x HTTP/1.1\r\nHost: x\r\n%b\r\n\r\n"

any_head = heads().map(lambda data: data.partition(b"\r\n\r\n")[0] + b"\r\n\r\n")


def result(reader: RequestReader, head: bytes) -> object:
    try:
        request = reader.read(head)
    except LoadBalancerError as error:
        return str(error)
    return request.outgoing, request.length, request.identity, request.idempotent, request.terms.keep_alive


@given(st.lists(any_head, max_size=6), st.booleans())
@example([GET % b"Content-Length: 1", GET % b"Content-Length: 0"], False)
@example([GET % b"X-Forwarded-For: 10.0.0.1", GET % b"X-Forwarded-For: 10.0.0.2"], True)
@example([GET % b"X-Request-Id: 1", GET % b"X-Request-Id: 2"], False)
@example([GET % b"A: 1", GET.replace(b"1.1", b"1.0") % b"A: 1"], False)
def test_no_request_has_anything_of_an_earlier_one(sent: list[bytes], trusted: bool) -> None:
    peer = make_peer(*[CLIENT] * trusted)
    used = RequestReader(peer, LIMITS, IDS)
    for head in sent * 2:
        assert result(used, head) == result(RequestReader(peer, LIMITS, IDS), head)


def test_requests_of_a_connection_share_their_terms() -> None:
    reader = RequestReader(make_peer(), LIMITS, IDS)
    one, other = (GET % b"Content-Length: %d\r\nX-Real-IP: %d\r\nTE: trailers" % (n, n) for n in (1, 2))
    assert reader.read(one).terms is reader.read(other).terms


@given(any_head)
@example(b"GET /a?sid=%41 HTTP/1.1\r\nHost: x\r\nCookie: a=b; sid=1\r\nX-User:  u \r\n\r\n")
def test_the_key_in_the_bytes_is_that_of_the_headers(head: bytes) -> None:
    target = head.split(b" ")[1]
    path, _, query = target.partition(b"?")
    headers = [(name.lower(), value) for name, value in fields(head)]
    for text in ("client-ip", "path", "header:X-User", "header:cookie", "cookie:sid", "query:sid"):
        rule = KeyRule.parse(text)
        finder = key_finder(rule)
        assert finder is not None
        assert finder(head, target, CLIENT, "id") == rule.key(headers, path, query, CLIENT, "id"), text


@pytest.mark.parametrize(
    "path", [b"/rep", b"/lb/x", b"/%72ep", b"/l%62/x", b"/%6Cb", b"/rm?x", b"/a%64d", b"/lb%2fhealth"]
)
def test_admin_paths_are_known_in_every_spelling(path: bytes) -> None:
    assert read((GET % b"A: 1").replace(b"/x", path)).admin


@pytest.mark.parametrize("name", [b"Authorization", b"Connection", b"X-Request-Id", b"Content-Length", b"TE"])
@pytest.mark.parametrize("unit", [b" ", b", ", b"a,", b"0"])
def test_a_long_line_is_read_at_once(name: bytes, unit: bytes) -> None:
    began = time.thread_time()
    with suppress(LoadBalancerError):
        read(GET % (name + b": 0" + unit * 30_000))
    assert time.thread_time() - began < 0.2
