import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.proxy.message.header_forwarding import (
    HOP_BY_HOP,
    SIGNIFICANT_NAME_PATTERNS,
    is_allowed_trailer,
)
from loadbalancer.proxy.message.peer import DownstreamPeer
from loadbalancer.proxy.message.raw_head import Header, format_headers, parse_headers
from loadbalancer.proxy.message.request import ProxyRequest
from loadbalancer.proxy.message.response import parse_response_head
from loadbalancer.proxy.message.trusted_proxies import TrustedProxies
from tests.support.proxy.rig import parse_request

TRACE = b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
TOKEN = st.text("abcdefghijklmnopqrstuvwxyzABCXYZ-", min_size=1, max_size=12).map(str.encode)
VALUE = st.binary(max_size=20).map(lambda value: re.sub(rb"[\0-\x1f\x7f]", b"", value).strip())
NOT_FORWARDED = HOP_BY_HOP | {b"expect", b"host", b"forwarded", b"traceparent", b"tracestate"}
END_TO_END = st.lists(
    st.tuples(TOKEN.filter(lambda name: name.lower() not in NOT_FORWARDED), VALUE), max_size=10
)


def request(
    headers: list[Header], client: str = "192.0.2.1", scheme: str = "http", via: str = ""
) -> ProxyRequest:
    """Parse a request with these headers, adding Host if it is missing. `via` makes the peer trusted."""
    peer = DownstreamPeer(via or client, scheme, bytes, TrustedProxies([via] if via else []))
    host = b"" if values(headers, b"host") else b"Host: h\r\n"
    return parse_request(b"GET / HTTP/1.1\r\n%b%b\r\n" % (format_headers(headers), host), peer)


def forwarded(headers: list[Header], **peer: str) -> list[Header]:
    return parse_headers(request(headers, **peer).outgoing)


def to_client(headers: list[Header]) -> list[Header]:
    return parse_headers(
        parse_response_head(b"HTTP/1.1 103 Hint\r\n%b\r\n" % format_headers(headers), False).outgoing
    )


def first(headers: list[Header], name: bytes) -> bytes | None:
    return next(iter(values(headers, name)), None)


def values(headers: list[Header], name: bytes) -> list[bytes]:
    return [value for candidate, value in headers if candidate.lower() == name]


@given(END_TO_END)
def test_end_to_end_headers_pass_untouched_and_in_order(headers: list[Header]) -> None:
    headers = [header for header in headers if not header[0].lower().startswith(b"x-")]
    assert forwarded(headers)[: len(headers)] == headers
    assert to_client(headers) == headers


@given(END_TO_END, st.sets(TOKEN, max_size=4))
def test_drops_headers_named_in_connection(headers: list[Header], named: set[bytes]) -> None:
    sent = [*headers, (b"Connection", b" , ".join(name.upper() for name in named))]
    dropped = {name.lower() for name in named} - {b"host", b"content-length"}
    for kept in (to_client(sent), forwarded(sent)):
        names = {name.lower() for name, _ in kept}
        assert not names & (dropped - {b"x-forwarded-for"})
        assert b"connection" not in names


@pytest.mark.parametrize("name", sorted(HOP_BY_HOP))
def test_hop_by_hop_headers_are_dropped_both_ways(name: bytes) -> None:
    sent = [(name.title(), b"Chunked"), (b"Kept", b"y")]
    assert to_client(sent) == [(b"Kept", b"y")]
    assert first(forwarded(sent), name) == (b"chunked" if name == b"transfer-encoding" else None), (
        "or our own"
    )


def test_drops_h2c_upgrade_headers() -> None:  # RFC 9113, section 3.1
    sent = [(b"Connection", b"Upgrade, HTTP2-Settings"), (b"Upgrade", b"h2c"), (b"HTTP2-Settings", b"AAM")]
    names = {name.lower() for name, _ in forwarded(sent)}
    assert not names & {b"connection", b"upgrade", b"http2-settings"}
    assert first(forwarded([(b"HTTP2-Settings", b"AAM")]), b"http2-settings") is None, "named or not"


@pytest.mark.parametrize("name", [b"Proxy-Authorization", b"Proxy-Authenticate"])
def test_forwards_proxy_authentication_headers(name: bytes) -> None:  # RFC 9110, section 11.7
    assert (name, b"x") in forwarded([(name, b"x")])
    assert to_client([(name, b"x")]) == [(name, b"x")]


# Headers that Connection cannot remove (RFC 9110, section 7.6.1)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        (b"Host", b"h"),
        (b"Content-Length", b"3"),
        (b"X-Request-Id", b"7"),
    ],
)
def test_connection_cannot_remove_required_headers(name: bytes, value: bytes) -> None:
    sent = [(name, value), (b"Connection", b"close, " + name.upper())]
    assert values(forwarded(sent), name.lower()) == [value]


@pytest.mark.parametrize("via", ["", "10.0.0.1"])
@pytest.mark.parametrize(
    "name", [b"x-forwarded-for", b"x-forwarded-proto", b"x-forwarded-host", b"x-request-id"]
)
def test_connection_cannot_remove_added_headers(name: bytes, via: str) -> None:
    sent = [(b"Host", b"h"), (b"Connection", name), (name, b"203.0.113.7")]
    assert len(values(forwarded(sent, via=via), name)) == 1
    sent = [(b"Host", b"h"), (b"Connection", name)]
    assert len(values(forwarded(sent, via=via), name)) == 1


# Forwarding headers from an untrusted client

SPOOFED = [
    (b"Forwarded", b"for=203.0.113.7;proto=https"),
    (b"X-Forwarded-For", b"203.0.113.7"),
    (b"x-forwarded-for", b"203.0.113.8"),
    (b"X-Forwarded-Proto", b"gopher"),
    (b"X-Forwarded-Host", b"evil.example"),
    (b"X-Forwarded-Port", b"444"),
    (b"X-Real-IP", b"203.0.113.7"),
]
LOOKALIKES = [
    (b"X_Forwarded_For", b"203.0.113.7"),
    (b"X-Forwarded_Proto", b"https"),
    (b"x_forwarded_host", b"evil.example"),
    (b"X_Real_IP", b"203.0.113.7"),
    (b"X.Forwarded.For", b"203.0.113.7"),
    (b"X_Request_Id", b"7"),
    (b"Content_Length", b"3"),
    (b"Transfer_Encoding", b"chunked"),
    (b"Proxy_Connection", b"close"),
]
ADDED_HEADERS = [
    (b"x-forwarded-for", b"192.0.2.1"),
    (b"x-real-ip", b"192.0.2.1"),
    (b"x-forwarded-proto", b"http"),
    (b"x-forwarded-host", b"h"),
    (b"x-request-id", b"made-up-id"),
    (b"traceparent", TRACE),
]


def test_replaces_untrusted_forwarding_headers() -> None:
    assert forwarded([*SPOOFED, *LOOKALIKES, (b"Host", b"h")]) == [(b"Host", b"h"), *ADDED_HEADERS]


@pytest.mark.parametrize("header", SPOOFED + LOOKALIKES, ids=lambda header: header[0].decode())
def test_drops_each_untrusted_forwarding_header(header: Header) -> None:
    assert forwarded([(b"Host", b"h"), header]) == [(b"Host", b"h"), *ADDED_HEADERS]


def test_forwards_other_underscore_headers() -> None:
    sent = [(b"api_key", b"1"), (b"X_Forward", b"2"), (b"content_type", b"3")]
    assert forwarded(sent)[:3] == sent


SIGNIFICANT_PATTERN = re.compile(rb"(?i:%b)" % b"|".join(SIGNIFICANT_NAME_PATTERNS))
ANY_NAME = st.text("!#$%&'*+-.^_`|~09azAZ", min_size=1, max_size=12).map(str.encode)
KNOWN = st.sampled_from(
    [name for name, _ in SPOOFED + LOOKALIKES + ADDED_HEADERS] + [*HOP_BY_HOP, b"Host", b"Content-Length"]
)


@given(st.one_of(ANY_NAME, KNOWN, st.tuples(KNOWN, ANY_NAME).map(b"".join)))
def test_forwards_unmatched_headers_unchanged(name: bytes) -> None:
    value = b"Chunked" if name == b"transfer-encoding" else b"1"
    passes = (name, value) in forwarded([(name, value)])
    exempt = name.lower() in (b"host", b"content-length", b"x-request-id", b"tracestate")  # matched, but kept
    assert bool(SIGNIFICANT_PATTERN.fullmatch(name)) == (not passes or exempt)


@pytest.mark.parametrize(("scheme", "told"), [("http", b"http"), ("https", b"https")])
def test_forwards_client_scheme(scheme: str, told: bytes) -> None:
    sent = [(b"X-Forwarded-Proto", b"gopher")]
    assert values(forwarded(sent, scheme=scheme), b"x-forwarded-proto") == [told]


def test_omits_unknown_client_address() -> None:
    assert first(forwarded([], client=""), b"x-forwarded-for") is None
    assert first(forwarded(SPOOFED, client=""), b"x-forwarded-for") is None
    assert first(forwarded(SPOOFED, client=""), b"x-real-ip") is None


# Forwarding headers from a trusted proxy


def test_keeps_trusted_forwarding_headers() -> None:
    told = {name.lower(): value for name, value in SPOOFED if name.lower() != b"x-forwarded-for"}
    told[b"x-real-ip"] = b"203.0.113.8"
    hops = (b"x-forwarded-for", b"203.0.113.7, 203.0.113.8, 10.0.0.1")
    got = [(name.lower(), value) for name, value in forwarded(SPOOFED, via="10.0.0.1")]
    assert sorted(got) == sorted([*told.items(), (b"host", b"h"), hops, *ADDED_HEADERS[4:]])


def test_adds_missing_forwarding_headers() -> None:
    for nothing in ([], [(b"X-Forwarded-Proto", b""), (b"X-Forwarded-Host", b" ")]):
        headers = forwarded([(b"Host", b"h"), *nothing], client="10.0.0.1", via="10.0.0.1")
        addresses = [(b"x-forwarded-for", b"10.0.0.1"), (b"x-real-ip", b"10.0.0.1")]
        assert sorted(headers) == sorted([(b"Host", b"h"), *addresses, *ADDED_HEADERS[2:]])


@pytest.mark.parametrize("header", LOOKALIKES, ids=lambda header: header[0].decode())
def test_drops_lookalike_headers_from_trusted_proxy(header: Header) -> None:
    headers = forwarded([(b"Host", b"h"), header], via="10.0.0.1")
    assert {name for name, _ in headers} == {b"Host", *(name for name, _ in ADDED_HEADERS)}


# Request IDs


def test_adds_missing_request_id() -> None:
    assert first(forwarded([]), b"x-request-id") == b"made-up-id"
    assert values(forwarded([(b"X-Request-ID", b"7")]), b"x-request-id") == [b"7"]


def test_uses_first_non_empty_request_id() -> None:
    empty = (b"X-Request-Id", b" ")
    assert values(forwarded([empty]), b"x-request-id") == [b"made-up-id"]
    several = [empty, (b"X-Request-Id", b"7"), (b"x-request-id", b"8"), (b"Connection", b"x-request-id")]
    assert values(forwarded(several), b"x-request-id") == [b"7"]
    assert request(several).request_id == "7", "the one that is logged and hashed"


# Trace context


def test_sends_one_traceparent() -> None:
    sent = [(b"Traceparent", b"rubbish"), (b"traceparent", TRACE), (b"Connection", b"traceparent")]
    for headers in ([], sent[:1], sent[1:], sent):
        assert values(forwarded(headers), b"traceparent") == [TRACE]


def test_tracestate_requires_valid_traceparent() -> None:
    state = [(b"Tracestate", b"a=1"), (b"tracestate", b"b=2")]
    other = TRACE.replace(b"0af", b"zzz")
    assert values(forwarded([(b"traceparent", TRACE), *state]), b"tracestate") == [b"a=1", b"b=2"]
    for parents in ([], [other], [TRACE, TRACE], [b""]):
        sent = [(b"traceparent", parent) for parent in parents]
        assert values(forwarded([*sent, *state]), b"tracestate") == []


def test_drops_expect_without_body() -> None:
    assert first(forwarded([(b"Expect", b"100-continue")]), b"expect") is None


# TE (RFC 9110, section 10.1.4)


@pytest.mark.parametrize("connection", [[], [(b"Connection", b"TE")]])
def test_forwards_te_trailers(connection):
    headers = forwarded([(b"TE", b"gzip, Trailers"), *connection])
    assert (values(headers, b"te"), values(headers, b"connection")) == ([b"trailers"], [b"te"])


@pytest.mark.parametrize(("length", "connection"), [(b"0", b"upgrade, te"), (b"1", b"te")])
def test_te_and_upgrade_share_one_connection_line(length, connection):
    upgrade = [(b"Connection", b"Upgrade"), (b"Upgrade", b"websocket"), (b"Content-Length", length)]
    headers = forwarded([(b"TE", b"trailers"), *upgrade])
    assert (values(headers, b"te"), values(headers, b"connection")) == ([b"trailers"], [connection])


# Trailers of a request (RFC 9110, section 6.5.1)


@pytest.mark.parametrize(
    "name",
    [
        *(
            "Content-Length",
            "Transfer-Encoding",
            "Content_Length",
            "Connection",
            "Keep-Alive",
            "TE",
            "Trailer",
            "Upgrade",
        ),
        *(
            "Host",
            "HTTP2-Settings",
            "Forwarded",
            "X-Forwarded-For",
            "X_Forwarded_For",
            "X-Real-IP",
            "X-Request-Id",
            "x_request_id",
        ),
        *(
            "Authorization",
            "Proxy-Authorization",
            "WWW-Authenticate",
            "Cookie",
            "Set-Cookie",
            "Range",
            "If-None-Match",
            "Expect",
        ),
        *(
            "Content-Type",
            "Content-Encoding",
            "Content-Range",
            "Cache-Control",
            "Max-Forwards",
            "Date",
            "Location",
            "Vary",
        ),
    ],
)
def test_forbidden_trailers(name: str) -> None:
    assert not is_allowed_trailer(name.encode())


@pytest.mark.parametrize(
    "name", ["grpc-status", "grpc-message", "X-Checksum", "Content-Digest", "Server-Timing", "ETag", "x_own"]
)
def test_allowed_trailers(name: str) -> None:
    assert is_allowed_trailer(name.encode())
