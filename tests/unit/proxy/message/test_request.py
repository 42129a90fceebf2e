"""Request parsing is independent of earlier requests, and its time is limited by the size."""

import time
from collections.abc import Callable
from contextlib import suppress

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from loadbalancer.errors import LoadBalancerError
from loadbalancer.proxy.message.raw_head import get_header_values, parse_headers
from loadbalancer.proxy.message.request import ProxyRequest, RequestReader
from loadbalancer.proxy.message.response import ResponseFastPath
from loadbalancer.routing.keys import KeyRule, key_finder
from tests.support.proxy.messages import BROWSERS, request_heads
from tests.support.proxy.rig import CLIENT, IDS, LIMITS, make_peer, parse_request

GET = b"GET /x HTTP/1.1\r\nHost: x\r\n%b\r\n\r\n"

any_head = request_heads().map(lambda data: data.partition(b"\r\n\r\n")[0] + b"\r\n\r\n")


def parse_result(by: Callable[[bytes], ProxyRequest | None], head: bytes) -> object:
    try:
        request = by(head)
    except LoadBalancerError as error:
        return str(error)
    if request is None:
        return None
    return request.outgoing, request.length, request.identity, request.is_idempotent, request.info.keep_alive


@pytest.mark.slow
@given(st.lists(any_head, max_size=6), st.booleans())
@example([GET % b"Content-Length: 1", GET % b"Content-Length: 0"], False)
@example([GET % b"X-Forwarded-For: 10.0.0.1", GET % b"X-Forwarded-For: 10.0.0.2"], True)
@example([GET % b"X-Request-Id: 1", GET % b"X-Request-Id: 2"], False)
@example([GET % b"A: 1", GET.replace(b"1.1", b"1.0") % b"A: 1"], False)
@example([GET % b"Connection: a\r\nA: 1", GET % b"Connection: b\r\nConnection: a\r\nB: 1"], False)
@example([GET % b"A: 1", GET % b"Host: x", GET % b"A: 1\nHost: y", GET % b"Content-Length: 1"], False)
def test_cache_does_not_leak_between_requests(sent: list[bytes], trusted: bool) -> None:
    peer = make_peer(*[CLIENT] * trusted)
    used = RequestReader(peer, LIMITS, IDS)
    for head in sent * 2:
        alone = parse_result(RequestReader(peer, LIMITS, IDS).read, head)
        assert parse_result(used.read, head) == alone
        assert parse_result(used.read_fast_path, head) in (alone, None)


@pytest.mark.parametrize("before", [b"A: 1", b"Connection: close", b"Content-Length: 99", b"A: \x01"])
@pytest.mark.parametrize("fault", [b"A : 1", b"A: \x01", b"A: 1\nB: 2", b"A: 1\r\n b"])
def test_fast_path_validates_despite_cache(before: bytes, fault: bytes) -> None:
    reader = RequestReader(make_peer(), LIMITS, IDS)
    reader.read_fast_path(GET % before)
    assert reader.read_fast_path(GET % fault) is None
    assert reader.read_fast_path(GET % b"A: 1") is not None


def test_connection_caches_request_info() -> None:
    reader = RequestReader(make_peer(), LIMITS, IDS)
    one, other = (GET % b"Content-Length: %d\r\nX-Real-IP: %d\r\nTE: trailers" % (n, n) for n in (1, 2))
    assert reader.read(one).info is reader.read(other).info


@given(any_head)
@example(b"GET /a?sid=%41 HTTP/1.1\r\nHost: x\r\nCookie: a=b; sid=1\r\nX-User:  u \r\n\r\n")
def test_raw_key_lookup_matches_parsed_headers(head: bytes) -> None:
    target = head.split(b" ")[1]
    path, _, query = target.partition(b"?")
    headers = [(name.lower(), value) for name, value in parse_headers(head)]
    for text in ("client-ip", "path", "header:X-User", "header:cookie", "cookie:sid", "query:sid"):
        rule = KeyRule.parse(text)
        finder = key_finder(rule)
        assert finder is not None
        assert finder(head, target, CLIENT, "id") == rule.key(headers, path, query, CLIENT, "id"), text


@pytest.mark.parametrize(
    "path", [b"/rep", b"/lb/x", b"/%72ep", b"/l%62/x", b"/%6Cb", b"/rm?x", b"/a%64d", b"/lb%2fhealth"]
)
def test_detects_encoded_admin_paths(path: bytes) -> None:
    assert parse_request((GET % b"A: 1").replace(b"/x", path)).is_admin


@pytest.mark.parametrize("name", [b"Authorization", b"Connection", b"X-Request-Id", b"Content-Length", b"TE"])
@pytest.mark.parametrize("unit", [b" ", b", ", b"a,", b"0"])
def test_long_header_parses_quickly(name: bytes, unit: bytes) -> None:
    started_at = time.thread_time()
    with suppress(LoadBalancerError):
        parse_request(GET % (name + b": 0" + unit * 30_000))
    assert time.thread_time() - started_at < 0.2


@pytest.mark.parametrize("packet", [*BROWSERS[:2], *BROWSERS[3:]], ids=["chrome", "curl", "post", "delete"])
def test_common_requests_use_fast_path(packet: bytes) -> None:
    assert RequestReader(make_peer(), LIMITS, IDS).read_fast_path(packet) is not None


def test_request_id_stays_on_fast_path() -> None:
    reader = RequestReader(make_peer(), LIMITS, IDS)
    for lines, client_id in [
        (b"A: 1", None),
        (b"X-Request-Id: ada", "ada"),
        (b"x-request-id:  bob ", "bob"),
        (b"X-Request-Id-2: ada", None),
        (b"X-Request-ID:\r\nX-Request-Id: eve\r\nX-Request-Id: ada", "eve"),
        (b"X-Request-Id:", None),
    ]:
        request = reader.read_fast_path(GET % lines)
        assert request is not None
        assert (request.request_id if request.has_client_id else None) == client_id
        assert get_header_values(request.outgoing, b"x-request-id") == [request.request_id.encode()]


@pytest.mark.timeout(60)
@pytest.mark.parametrize("name", b"Accept Cookie Content-Type Content-Length Date X-Request-Id B".split())
def test_fast_path_does_not_backtrack(name: bytes) -> None:
    """Backtracking would take exponential time if a line could match in two ways."""
    for value in (b"1", b"text/html"):
        lines = b"%b: %b\r\n" % (name, value) * 90 + b"Upgrade: x"
        assert RequestReader(make_peer(), LIMITS, IDS).read_fast_path(GET % lines) is None
        assert ResponseFastPath().read(b"HTTP/1.1 200 OK\r\n%b\r\n\r\n" % lines, LIMITS.max_head) is None
