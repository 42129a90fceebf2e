"""Translation of HTTP/2 header fields, as replicas and clients see it."""

import httptools
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from loadbalancer.errors import LoadBalancerError
from loadbalancer.proxy.http2.frames import PREFACE
from loadbalancer.proxy.http2.header_fields import MalformedFieldsError
from loadbalancer.proxy.http2.request_decoder import Http2RequestDecoder
from loadbalancer.proxy.message.raw_head import Header
from loadbalancer.proxy.message.request import RequestReader
from tests.support.fleet.fakes import run
from tests.support.proxy.http2_frames import GET, SETTINGS, ReceivedFrames, frame, headers, parse_frames
from tests.support.proxy.messages import LINES, Message, read_messages
from tests.support.proxy.rig import IDS, LIMITS, make_peer, proxy_rig

CHROME: list[Header] = [
    (b":method", b"GET"),
    (b":authority", b"shop.example"),
    (b":scheme", b"https"),
    (b":path", b"/a/b?sid=1&x=%2F"),
    (b"sec-ch-ua", b'"Chromium";v="130"'),
    (b"user-agent", b"Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/130.0"),
    (b"accept", b"text/html,application/xhtml+xml;q=0.9,*/*;q=0.8"),
    (b"cookie", b"sid=abc123"),
    (b"cookie", b"theme=dark"),
    (b"x-app", b"1"),
]
OK = b"HTTP/1.1 200 OK\r\nDate: x\r\nContent-Length: 2\r\nSet-Cookie: a=b\r\n\r\nok"
CHUNKS = b"HTTP/1.1 200 OK\r\nDate: x\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n1\r\n!\r\n0\r\n\r\n"
UNUSUAL_FIELDS: list[Header] = [
    (b"x: host", b"evil"),
    (b"x", b"a\r\nhost: evil"),
    (b"x", b"a\nhost: evil"),
    (b"x", b"a\rb"),
    (b"x", b" a"),
    (b"x", b"a\t"),
    (b"x", b"a:  b"),
    (b"x", b""),
    (b"x", b"\0"),
    (b"x", b"\x01"),
    (b"X-Upper", b"a"),
    (b"", b"a"),
    (b":path", b"/twice"),
    (b":protocol", b"websocket"),
    (b"host", b"evil"),
    (b"content-length", b"0"),
    (b"cookie", b"sid=2"),
    (b"cookie", b" sid=2"),
    (b"cookie", b"sid=2 "),
    (b"authorization", b"Bearer x"),
    (b"authorization", b"NTLM x"),
]
lines = [(name.lower(), value.strip()) for name, _, value in (line.partition(b":") for line in LINES)]
extra_fields = st.lists(st.sampled_from([*lines, *UNUSUAL_FIELDS]), max_size=3)
pseudo_headers = st.fixed_dictionaries(
    {
        b":method": st.sampled_from([b"GET", b"HEAD", b"POST", b"OPTIONS", b"get", b"GET /x", b"BREW", b""]),
        b":scheme": st.sampled_from([b"http", b"https", b"ftp"]),
        b":path": st.sampled_from(
            [b"/", b"/a b", b"/a HTTP/1.1", b"/a\r\nx: y", b"*", b"", b"a", b"/#", b"/\xe4"]
        ),
        b":authority": st.sampled_from([b"x", b"x:1", b"", b"a b", b"x\r\ny: z"]),
    }
)


def run_exchange(
    answer: bytes, *requests: list[Header], kind: str = "fast"
) -> tuple[list[Message], ReceivedFrames]:
    """Return a connection's last request as the replica receives it, and the client's response."""

    async def main() -> tuple[list[Message], ReceivedFrames]:
        async with proxy_rig(lane=kind) as fast:
            fast.refuses_connections, fast.server.ids = True, IDS
            client = fast.connect_client()
            client.send(PREFACE + frame(SETTINGS))
            for place, fields in enumerate(requests, 1):
                await fast.settle()
                behind, client.written = fast.add_idle_connection(), b""
                client.send(headers(9 - 2 * (len(requests) - place), fields))
                await fast.settle()
                if behind.written:
                    behind.send(answer)
                behind.disconnect()
                await fast.settle()
            client.disconnect()
            return read_messages(behind.written, httptools.HttpRequestParser), parse_frames(client.written)

    return run(main())


@pytest.mark.parametrize("kind", ["fast", "asgi"])
@pytest.mark.parametrize(
    ("answer", "length", "body"),
    [
        (OK, [b"2"], b"ok"),
        (b"HTTP/1.0 200\r\nCONTENT-LENGTH:  2 \r\nConnection: close\r\n\r\nok", [b"2"], b"ok"),
        (b"HTTP/1.1 304 Not Modified\r\nContent-Length: 2\r\n\r\n", [b"2"], b""),
        (b"HTTP/1.1 204 No Content\r\nContent-Length: 2\r\n\r\n", [], b""),
        (CHUNKS, [], b"ok!"),
    ],
)
def test_response_has_one_date_and_length(kind: str, answer: bytes, length: list[bytes], body: bytes) -> None:
    _, seen = run_exchange(answer, CHROME, kind=kind)
    [head] = seen.heads[9]
    assert [name for name, _ in head if name not in (b"content-length", b"set-cookie")] == [
        b":status",
        b"date",
    ]
    assert [value for name, value in head if name == b"content-length"] == length
    assert (seen.data.get(9, b""), seen.ended) == (body, [9])


def assert_no_injection(fields: list[Header]) -> None:
    """Check that fields cannot inject header lines, and are handled the same way when repeated."""
    asked, seen = run_exchange(OK, fields)
    again, seen_again = run_exchange(OK, CHROME, fields, fields)
    assert (asked, seen.reset, seen.data) == (again, seen_again.reset, seen_again.data)
    for request in asked:
        path = dict(fields)[b":path"].replace(b"\xe4", b"%E4")
        assert request.start_line[:2] == (dict(fields)[b":method"], path)
        trimmed = [(name, value.strip(b" \t")) for name, value in fields]
        for name, value in request.headers:
            ours = name.startswith(
                (b"x-forwarded-", b"x-real-ip", b"x-request-id", b"x-lb-", b"traceparent", b"via")
            )
            assert (name, value) in trimmed or ours or name in (b"host", b"cookie", b"connection")
        assert [name for name, _ in request.headers].count(b"host") == 1
        assert seen.heads == seen_again.heads


@pytest.mark.parametrize("field", UNUSUAL_FIELDS, ids=repr)
def test_unusual_field_cannot_inject_headers(field: Header) -> None:
    assert_no_injection([*CHROME, field])


@pytest.mark.slow
@given(extra_fields)
def test_field_combinations_cannot_inject_headers(added: list[Header]) -> None:
    assert_no_injection([*CHROME, *added])


@pytest.mark.slow
@given(pseudo_headers, st.permutations(range(4)), extra_fields)
@example(dict(GET) | {b":authority": b"x\r\ny: z"}, [0, 1, 2, 3], [])
@example(dict(GET) | {b":path": b"/ HTTP/1.1\r\ny: z"}, [0, 1, 2, 3], [])
def test_pseudo_headers_cannot_inject_headers(
    fields: dict[bytes, bytes], order: list[int], added: list[Header]
) -> None:
    pseudo = [*fields.items()]
    assert_no_injection([*(pseudo[place] for place in order), *added])


def parse_result(reader: Http2RequestDecoder, fields: list[Header], whole: bool) -> object:
    try:
        request = reader.read(fields, whole)
    except (MalformedFieldsError, LoadBalancerError) as error:
        return repr(error)
    by_text = RequestReader(make_peer(), LIMITS, IDS).build_request(
        request.head, request.method, request.target, "2"
    )
    assert request.outgoing == by_text.outgoing
    return request.outgoing, request.length, request.chunked, request.is_idempotent, request.is_admin


paths = [b"/b", b"/lb/x", b"/a b", b"/a\r\nx: y", b"*", b"", b"/#", b"/\xe4", b"/" * (LIMITS.max_target + 1)]
path_replacements = st.sampled_from(
    [*[(b":path", path) for path in paths], (b"x", b"/a"), (b":method", b"/a")]
)


@given(extra_fields, st.lists(st.tuples(path_replacements, st.booleans()), max_size=5))
def test_cached_parse_matches_fresh_parse(others: list[Header], changes: list[tuple[Header, bool]]) -> None:
    used = Http2RequestDecoder(RequestReader(make_peer(), LIMITS, IDS))
    for field, whole in changes:
        for fields, ends in ((CHROME + others, True), ([*CHROME[:3], field, *CHROME[4:], *others], whole)):
            alone = parse_result(Http2RequestDecoder(RequestReader(make_peer(), LIMITS, IDS)), fields, ends)
            assert parse_result(used, fields, ends) == alone


def test_connection_caches_request_info() -> None:
    reader = Http2RequestDecoder(RequestReader(make_peer(), LIMITS, IDS))
    first = reader.read(CHROME, True)
    for fields in (CHROME, CHROME[:-1], CHROME):
        assert reader.read(fields, True).info is first.info
