"""Extracting the routing key from a request, for each key rule."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.routing.keys import KeyRule, key_finder

RULES = ["request-id", "client-ip", "path", "header:X-User", "cookie:sid", "query:user"]


def key(
    rule: str,
    headers: list[tuple[bytes, bytes]] | None = None,
    path: bytes = b"/a",
    query: bytes = b"",
    client: str = "192.0.2.7",
) -> str:
    """Return the key of a request, which must be the same whether or not its head has been parsed."""
    parsed_rule, headers = KeyRule.parse(rule), headers or []
    result = parsed_rule.key(headers, path, query, client, "the-id")

    target = path + b"?" + query
    head = b"GET %b HTTP/1.1\r\n" % target + b"".join(b"%b: %b\r\n" % (n.title(), v) for n, v in headers)
    if find_key := key_finder(parsed_rule):
        assert find_key(head, target, client, "the-id") == result
    return result


def test_request_id_key() -> None:
    assert key("request-id", [(b"x-request-id", b"not looked at: the lane has it")]) == "the-id"
    assert key_finder(KeyRule.parse("request-id")) is None


def test_client_ip_key() -> None:
    assert key("client-ip") == "192.0.2.7"
    assert key("client-ip", client="") == "the-id"


@pytest.mark.parametrize(
    ("path", "expected"), [(b"/a/b%20c", "/a/b%20c"), (b"/\xff", "/\xff"), (b"*", "*"), (b"", "the-id")]
)
def test_path_key(path: bytes, expected: str) -> None:
    assert key("path", path=path, query=b"x=1") == expected


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        ([(b"x-user", b"ann")], "ann"),
        ([(b"host", b"h"), (b"x-user", b"  ann\t")], "ann"),
        ([(b"x-user", b"ann"), (b"x-user", b"bob")], "ann"),
        ([(b"x-user", b" "), (b"x-user", b"bob")], "bob"),
        ([(b"x-user", b"\xe9\x00\xff")], "\xe9\x00\xff"),
        ([(b"x-user", b"")], "the-id"),
        ([(b"x-users", b"ann")], "the-id"),
        ([], "the-id"),
    ],
)
def test_header_key(headers: list[tuple[bytes, bytes]], expected: str) -> None:
    assert key("header:X-User", headers) == expected


@pytest.mark.parametrize(
    ("cookies", "expected"),
    [
        ([b"sid=1"], "1"),
        ([b"a=b; sid=1; c=d"], "1"),
        ([b"a=b;sid=1;c=d"], "1"),
        ([b"a=b", b"sid=1"], "1"),
        ([b"sid=1; sid=2"], "1"),
        ([b"sid=a=b=="], "a=b=="),
        ([b'sid="1"'], '"1"'),
        ([b" sid = 1 "], "1"),
        ([b"sid=; sid=2"], "2"),
        ([b"sid=\xff%00"], "\xff%00"),
        ([b"SID=1"], "the-id"),
        ([b"xsid=1; sidx=2; a=sid"], "the-id"),
        ([b"sid"], "the-id"),
        ([b"sid="], "the-id"),
        ([b";;=;==;"], "the-id"),
        ([], "the-id"),
    ],
)
def test_cookie_key(cookies: list[bytes], expected: str) -> None:
    headers = [(b"x-cookie", b"sid=other"), *((b"cookie", cookie) for cookie in cookies)]
    assert key("cookie:sid", headers) == expected


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        (b"user=ann", "ann"),
        (b"a=1&user=ann&b=2", "ann"),
        (b"user=ann&user=bob", "ann"),
        (b"user=&user=bob", "bob"),
        (b"user=a%20b", "a b"),
        (b"user=a+b", "a b"),
        (b"us%65r=ann", "ann"),
        (b"user=a=b", "a=b"),
        (b"user=%ff%zz%", "\xff%zz%"),
        (b"User=ann", "the-id"),
        (b"xuser=1&userx=2&user", "the-id"),
        (b"user=", "the-id"),
        (b"&&=&==", "the-id"),
        (b"", "the-id"),
    ],
)
def test_query_key(query: bytes, expected: str) -> None:
    assert key("query:user", query=query) == expected


@pytest.mark.parametrize("query", [b"a+b=1", b"a%2Bb=1"])
def test_query_parameter_is_found_as_written_or_encoded(query: bytes) -> None:
    assert key("query:a+b", query=query) == "1"


@pytest.mark.parametrize("rule", RULES)
@given(st.binary(), st.binary(), st.binary(), st.binary())
def test_any_request_has_key(rule: str, one: bytes, other: bytes, path: bytes, query: bytes) -> None:
    headers = [(b"x-user", one), (b"cookie", b"sid=" + other), (b"cookie", one)]
    assert KeyRule.parse(rule).key(headers, path, b"user=" + query, "", "the-id")


@pytest.mark.parametrize(
    "text",
    [
        "",
        "ip",
        "Path",
        "path:",
        "path:x",
        "request-id:x",
        "client-ip:",
        "header",
        "header:",
        "cookie:",
        "query",
        ":x",
        "body:x",
    ],
)
def test_rejects_unknown_rule(text: str) -> None:
    with pytest.raises(ValueError, match=r"request-id.*client-ip"):
        KeyRule.parse(text)


def test_header_names_ignore_case_and_cookie_names_do_not() -> None:
    assert KeyRule.parse("header:X-User") == KeyRule.parse("header:x-uSER")
    assert KeyRule.parse("cookie:Sid") != KeyRule.parse("cookie:sid")
