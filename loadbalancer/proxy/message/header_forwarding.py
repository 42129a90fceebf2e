"""Rules for forwarding request and response headers.

- Hop-by-hop headers apply to a single connection and are dropped.
- End-to-end headers are forwarded unchanged and in order. Repeated headers are not merged.
- Forwarding headers, such as `X-Forwarded-For`, are accepted only from a trusted proxy (see
  `trusted_proxies`).
- `traceparent` is replaced, and `tracestate` is forwarded only if the client sent a valid `traceparent` (see
  `request_ids`).
- Headers that differ from a reserved name only in their separators, such as `X_Request_Id` or
  `Content_Length`, are dropped. CGI maps both spellings to one variable, so an application could mistake the
  client's header for the load balancer's. Other names with `_` are forwarded.
- `SCRIPT_NAME` and `PATH_INFO` are dropped in every spelling, because they would change the path. Only a
  trusted proxy may send `SCRIPT_NAME`, which is the mount point of a WSGI application.
"""

import re
from typing import Final

from loadbalancer.proxy.message.trusted_proxies import (
    FORWARDING_NAME_PATTERNS,
    build_name_pattern,
    canonicalize_name,
    is_forwarding_header,
)

SAFE_METHODS: Final = frozenset({b"GET", b"HEAD", b"OPTIONS", b"TRACE"})
"""The methods that change nothing (RFC 9110, section 9.2.1)."""

IDEMPOTENT_METHODS: Final = SAFE_METHODS | {b"PUT", b"DELETE"}
"""The idempotent methods (RFC 9110, section 9.2.2). Unknown methods do not count as idempotent."""

IDEMPOTENCY_KEY: Final = b"idempotency-key"


TOKEN: Final = re.compile(rb"[!#$%&'*+.^_`|~0-9A-Za-z-]++")
"""A token, such as a method or a header name (RFC 9110, section 5.6.2)."""

HOP_BY_HOP: Final = frozenset(
    {
        b"connection",
        b"http2-settings",
        b"keep-alive",
        b"proxy-connection",
        b"te",
        b"transfer-encoding",
        b"upgrade",
    }
)
"""Hop-by-hop headers: those of RFC 9110, section 7.6.1, legacy ones that are still in use (RFC 2616, section
13.5.1), and the header of the obsolete HTTP/2 upgrade (RFC 9113, section 3.1).

`TE` describes the capabilities of one connection (RFC 9110, section 10.1.4). To forward trailers, the proxy
may send its own `TE: trailers`, which `Connection` must then list. `Proxy-Authorization` and
`Proxy-Authenticate` are forwarded, because they address forward proxies (RFC 9110, section 11.7).
"""

BODILESS_STATUSES: Final = frozenset({204, 304})
"""Final statuses without a body (RFC 9112, section 6.3)."""

UPGRADE_REQUIRED: Final = 426
"""A response with this status must list protocols in `Upgrade` (RFC 9110, section 15.5.22)."""

TRAILER: Final = b"trailer"
"""The header that announces which trailers will follow. It is only a hint (RFC 9110, section 6.6.2), so it is
forwarded even if the trailers themselves are dropped.
"""

ID_HEADERS: Final = frozenset({b"x-request-id", b"traceparent", b"tracestate"})
"""Headers that carry the request ID and the W3C Trace Context."""

PROTECTED_HEADERS: Final = frozenset({b"host", b"content-length", *ID_HEADERS})
"""Headers that are kept even if `Connection` lists them as hop-by-hop. Removing them would change the meaning
of the message or drop a header that the load balancer adds. Forwarding headers such as `X-Forwarded-For` are
protected in the same way.
"""

CGI_VARIABLE_HEADERS: Final = (b"script-name", b"path-info")
"""Headers that a server may use as the CGI variables `SCRIPT_NAME` and `PATH_INFO`, as gunicorn does behind a
local proxy. The application would then see a different path from the one that was checked against
`--private`.
"""

SCRIPT_NAME_HEADERS: Final = (b"script_name", b"script-name")
"""The spellings of `SCRIPT_NAME` that are accepted from a trusted proxy."""

_FORBIDDEN_RESPONSE_TRAILERS: Final = HOP_BY_HOP | {b"content-length", TRAILER}

_FORBIDDEN_TRAILERS: Final = _FORBIDDEN_RESPONSE_TRAILERS | {
    # The format of the content (RFC 9110, section 6.5.1).
    *(b"content-encoding", b"content-type", b"content-range"),
    # Routing, and headers that the load balancer adds.
    *(b"host", *ID_HEADERS, *CGI_VARIABLE_HEADERS),
    # Request modifiers: controls and conditions.
    *(b"cache-control", b"expect", b"max-forwards", b"pragma", b"range"),
    *(b"if-match", b"if-none-match", b"if-modified-since", b"if-unmodified-since", b"if-range"),
    # Authentication and sessions.
    *(b"authorization", b"proxy-authorization", b"www-authenticate", b"proxy-authenticate"),
    *(b"cookie", b"set-cookie"),
    # Response control data.
    *(b"age", b"date", b"expires", b"location", b"retry-after", b"vary", b"warning"),
}

_ALWAYS_DROPPED: Final = HOP_BY_HOP | {b"expect", *CGI_VARIABLE_HEADERS}
"""Request headers that are never forwarded. The load balancer generates its own `Expect`."""

_RESERVED: Final = _ALWAYS_DROPPED | PROTECTED_HEADERS
"""The headers that frame a message or that the load balancer adds. A request header whose name differs from
one of these only in its separators, such as `Content_Length`, is dropped.
"""

_IGNORED_CONNECTION_TOKENS: Final = _RESERVED | {b"close"}

SIGNIFICANT_NAME_PATTERNS: Final = (
    *FORWARDING_NAME_PATTERNS,
    *[build_name_pattern(name) for name in sorted(_RESERVED)],
)
"""Case-insensitive regexes for the request headers that the proxy inspects, including spellings with other
separators. All other headers are forwarded unchanged unless `Connection` lists them.
"""


def should_drop_header(name: bytes, trusted: bool) -> bool:
    """Return whether to drop a request header.

    Args:
        name: The lowercase header name.
        trusted: Whether the sender is a trusted proxy.
    """
    if trusted and name in SCRIPT_NAME_HEADERS:
        return False
    canonical = canonicalize_name(name)
    if is_forwarding_header(canonical):
        # A trusted proxy may forward a client's `X_Forwarded_For` unchecked, so only exact names are
        # accepted.
        return not trusted or canonical != name
    return canonical in (_ALWAYS_DROPPED if canonical == name else _RESERVED)


def get_connection_headers(options: list[bytes]) -> list[bytes]:
    """Return the names of the headers to drop because `Connection` lists them (RFC 9110, section 7.6.1).

    `options` are the lowercase tokens of `Connection`. The result omits headers that are always dropped,
    `PROTECTED_HEADERS`, and forwarding headers such as `X-Forwarded-For`.
    """
    return [
        name
        for name in options
        if name not in _IGNORED_CONNECTION_TOKENS and TOKEN.fullmatch(name) and not is_forwarding_header(name)
    ]


def is_allowed_trailer(name: bytes) -> bool:
    """Return whether a field may be forwarded as a trailer of a request (RFC 9110, section 6.5.1).

    Fields are dropped if the recipient needs them before the body, or could mistake them for headers that the
    load balancer has validated.
    """
    name = canonicalize_name(name)
    return name not in _FORBIDDEN_TRAILERS and not is_forwarding_header(name)


def is_allowed_response_trailer(name: bytes) -> bool:
    """Return whether a field with this lowercase name may be forwarded as a trailer of a response.

    Only hop-by-hop and framing fields are dropped. A replica could have sent any other as a header, so it can
    forge nothing with a trailer, and gRPC applications give their metadata names such as `retry-after`.
    """
    return name not in _FORBIDDEN_RESPONSE_TRAILERS
