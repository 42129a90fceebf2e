"""Extracts the consistent hashing key from a request, as configured by `--hash-on`.

If a request lacks the configured part, such as the cookie, its request ID is the key. That spreads such
requests over all replicas, whereas a fixed key would send them all to one. Any bytes are a valid key, because
keys are only hashed and never displayed.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal, get_args
from urllib.parse import unquote_to_bytes

from mypy_extensions import mypyc_attr

Headers = Sequence[tuple[bytes, bytes]]
"""Request headers with lowercase names."""

_Source = Literal["request-id", "client-ip", "path", "header", "cookie", "query"]


@mypyc_attr(native_class=False)
class ClientKey(str):
    """A key that comes from the request, as opposed to a random ID that the load balancer has generated.

    Such a key is likely to recur, so `ConsistentHash` keeps it on its owner for longer. The key's type
    carries this fact, so that a custom policy can treat every key as a plain string.
    """

    __slots__ = ()


@mypyc_attr(native_class=False)
class RequestIdKey(ClientKey):
    """An `X-Request-Id` from the client. A proxy in front may give each request a new one, so such a key
    leaves a replica that fails all keys, without waiting for its ejection.
    """

    __slots__ = ()


@mypyc_attr(native_class=False)
class RandomKey(str):
    """An ID that the load balancer has generated. It never recurs, so any replica is as good as its owner."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class KeyRule:
    """Rule for extracting the hash key from a request. Create one with `KeyRule.parse`.

    Args:
        source: The part of the request that supplies the key.
        name: The lowercase header name, cookie name or query parameter. It is empty for other sources.
    """

    source: _Source
    name: bytes = b""

    @classmethod
    def parse(cls, text: str) -> "KeyRule":
        """Parse a value of `--hash-on` into a rule.

        Args:
            text: `request-id`, `client-ip`, `path`, `header:NAME`, `cookie:NAME` or `query:NAME`.

        Raises:
            ValueError: The text has none of these forms.
        """
        source_name, colon, name = text.partition(":")
        needs_name = source_name in ("header", "cookie", "query")
        for source in get_args(_Source):
            if source == source_name and bool(colon) == bool(name) == needs_name:
                return cls(source, (name.lower() if source_name == "header" else name).encode())
        raise ValueError(
            f"{text!r} is not request-id, client-ip, path, header:NAME, cookie:NAME or query:NAME"
        )

    @property
    def header_name(self) -> bytes:
        """The lowercase name of the header that contains the key, or empty bytes if no header does."""
        return {"header": self.name, "cookie": b"cookie"}.get(self.source, b"")

    def key(self, headers: Headers, raw_path: bytes, query: bytes, client: str, request_id: str) -> str:
        """Return the consistent hashing key of a request.

        If the header, cookie or query parameter occurs several times, its first non-empty value is the key.
        If the request has no such value, the request ID is the key.

        Args:
            headers: The headers, with lowercase names.
            raw_path: The path as sent, without the query.
            query: The query as sent, without the question mark.
            client: The client's address.
            request_id: The value of `X-Request-Id`, or a random ID.
        """
        match self.source:
            case "request-id":
                return request_id
            case "client-ip":
                return client or request_id
            case "path":
                return raw_path.decode("latin-1") or request_id
            case "header":
                value = _find_header(headers, self.name)
            case "cookie":
                value = _find_cookie(headers, self.name)
            case "query":
                value = _find_query_parameter(query, self.name)
        return value.decode("latin-1") or request_id


def _find_header(headers: Headers, target_name: bytes) -> bytes:
    for name, value in headers:
        if name == target_name and (value := value.strip()):
            return value
    return b""


def _find_cookie(headers: Headers, target_name: bytes) -> bytes:
    """Find the value of a cookie (RFC 6265, section 5.4). HTTP/2 may send several Cookie headers."""
    for name, value in headers:
        if name == b"cookie" and target_name in value:
            for pair in value.split(b";"):
                cookie, _, content = pair.partition(b"=")
                if cookie.strip() == target_name and (content := content.strip()):
                    return content
    return b""


def _find_query_parameter(query: bytes, target_name: bytes) -> bytes:
    """Return a query parameter's value, decoded so that all its encodings yield the same key."""
    for pair in query.split(b"&"):
        name, _, content = pair.partition(b"=")
        if content and (name == target_name or _decode(name) == target_name):
            return _decode(content)
    return b""


def _decode(text: bytes) -> bytes:
    return unquote_to_bytes(text.replace(b"+", b" "))


KeyFinder = Callable[[bytes, bytes, str, str], str]
"""A function that returns a request's consistent hashing key. Its arguments are the unparsed request head,
the target, the client address and the request ID.
"""


def key_finder(rule: KeyRule) -> KeyFinder | None:
    """Return a function that applies `rule` to an unparsed request head. Return None if the key is simply the
    request ID.
    """
    if rule.source == "request-id":
        return None
    if rule.source == "cookie":
        return _make_cookie_finder(rule.name)
    name = rule.header_name
    values = re.compile(rb"\n(?i:%b):[ \t]*+([^\r]*+)" % re.escape(name)) if name else None

    def key(head: bytes, target: bytes, client: str, request_id: str) -> str:
        path, _, query = target.partition(b"?")
        headers = [(rule.name, value) for value in values.findall(head)] if values else []
        return rule.key(headers, path, query, client, request_id)

    return key


def _make_cookie_finder(name: bytes) -> KeyFinder:
    """Return a function that uses the first non-empty cookie with this name as a request's hash key, or the
    request ID if there is no such cookie.
    """
    pattern = rb"\n(?i:cookie):(?:[^;\r]*+;)*?[ \t]*+%b[ \t]*+=[ \t]*+([^;\r \t][^;\r]*+)"
    search = re.compile(pattern % re.escape(name)).search

    def key(head: bytes, target: bytes, client: str, request_id: str) -> str:
        match = search(head)
        return request_id if match is None else match[1].strip(b" \t").decode("latin-1")

    return key
