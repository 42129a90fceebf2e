"""The rules for headers on their way to a replica and to a client. All lanes share them.

- Hop-by-hop headers belong to one connection and are dropped.
- End-to-end headers pass unchanged and in their order. Repeated headers are not joined.
- Forwarding headers pass only from a trusted proxy (see `forwarding`).
- `traceparent` is replaced, and `tracestate` passes only if the client's trace continues (see `ids`).
- Some headers differ from a name with a meaning in their separators only, such as `X_Request_Id` or
  `Content_Length`. They are dropped, because CGI makes one name of both, and an application would take the
  client's header for the load balancer's. Other names with `_` pass.
- `SCRIPT_NAME` and `PATH_INFO` are dropped in every spelling, because they would change the path.
"""

from collections.abc import Iterable, Sequence
from enum import Enum, auto
from functools import lru_cache
from typing import Final

from loadbalancer.proxy.forwarding import FORWARDING_NAMES, folded, is_forwarding, spellings

Header = tuple[bytes, bytes]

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
"""Headers of one connection: the ones of RFC 9110, section 7.6.1, older ones that are still in use (RFC 2616,
section 13.5.1), and the one of the obsolete upgrade to HTTP/2 (RFC 9113, section 3.1).

`TE` tells the abilities of one connection (RFC 9110, section 10.1.4). A lane that passes trailers on may
send its own `TE: trailers`, and then `Connection` must name it. `Proxy-Authorization` and
`Proxy-Authenticate` are for forward proxies (RFC 9110, section 11.7). They pass, because the load balancer is
no forward proxy."""

BODILESS: Final = frozenset({204, 304})
"""Final statuses without a body (RFC 9112, section 6.3)."""

UPGRADE_REQUIRED: Final = 426
"""The status whose answer has to name the protocols in `Upgrade` (RFC 9110, section 15.5.22)."""

TRAILER: Final = b"trailer"
"""Announces trailers. It also passes where the trailers are lost, as a hint (RFC 9110, section 6.6.2)."""

TRACE: Final = (b"traceparent", b"tracestate")
"""The headers of a trace (W3C Trace Context)."""

PROTECTED: Final = frozenset({b"host", b"content-length", b"x-request-id", *TRACE})
"""Headers that `Connection` cannot remove, like the forwarding headers. Without them a message would have
another meaning, or would lack a header that the load balancer adds."""

VARIABLES: Final = (b"script-name", b"path-info")
"""Headers that servers take for their own variables: gunicorn believes them from a proxy on its machine. The
application would then see another path than the one that `--private` has judged."""

_NEVER_TRAILERS: Final = HOP_BY_HOP | {
    # Framing, and the format of the content (RFC 9110, section 6.5.1).
    *(b"content-length", b"content-encoding", b"content-type", b"content-range", TRAILER),
    # Routing, and headers that the load balancer adds.
    *(b"host", b"x-request-id", *TRACE, *VARIABLES),
    # Request modifiers: controls and conditions.
    *(b"cache-control", b"expect", b"max-forwards", b"pragma", b"range"),
    *(b"if-match", b"if-none-match", b"if-modified-since", b"if-unmodified-since", b"if-range"),
    # Authentication and sessions.
    *(b"authorization", b"proxy-authorization", b"www-authenticate", b"proxy-authenticate"),
    *(b"cookie", b"set-cookie"),
    # Response control data.
    *(b"age", b"date", b"expires", b"location", b"retry-after", b"vary", b"warning"),
}

_USUAL: Final = frozenset({b"keep-alive", b"close", b"upgrade", b""})
_NONE: frozenset[bytes] = frozenset()


class _Role(Enum):
    """The meaning of a request's header for the proxy. Headers without a role pass unchanged."""

    DROPPED = auto()
    CONNECTION = auto()
    FORWARDED_FOR = auto()
    FORWARDED_PROTO = auto()
    FORWARDED_HOST = auto()
    HOST = auto()
    REQUEST_ID = auto()
    TRACEPARENT = auto()
    TRACESTATE = auto()


_IN_REQUESTS: Final = {
    **dict.fromkeys((*HOP_BY_HOP, *VARIABLES), _Role.DROPPED),
    # The load balancer itself answers `100-continue`.
    b"expect": _Role.DROPPED,
    b"connection": _Role.CONNECTION,
    b"host": _Role.HOST,
    b"x-request-id": _Role.REQUEST_ID,
    b"traceparent": _Role.TRACEPARENT,
    b"tracestate": _Role.TRACESTATE,
}

_FROM_TRUSTED: Final = {
    b"x-forwarded-for": _Role.FORWARDED_FOR,
    b"x-forwarded-proto": _Role.FORWARDED_PROTO,
    b"x-forwarded-host": _Role.FORWARDED_HOST,
}

_SHADOWED: Final = _IN_REQUESTS.keys() | PROTECTED
"""Names that other headers may not resemble: headers that the load balancer adds, and headers of framing."""

MEANT_NAMES: Final = (*FORWARDING_NAMES, *(spellings(name) for name in sorted(_SHADOWED)))
"""Regular expressions, to be used without regard to case: the names of headers that have a role, or resemble
a name with a role. Other headers pass unchanged, unless `Connection` names them."""

_PROTO: Final = {
    scheme: (b"x-forwarded-proto", told)
    for scheme, told in {"http": b"http", "ws": b"http", "https": b"https", "wss": b"https"}.items()
}


def first(headers: Iterable[Header], name: bytes) -> bytes | None:
    """Return the value of the first header with a name, or None.

    Args:
        headers: The headers.
        name: The name in lower case.
    """
    for candidate, value in headers:
        if candidate.lower() == name:
            return value
    return None


def trace_id(traceparent: bytes) -> bytes:
    """Return the id of the trace in a `traceparent`."""
    return traceparent[3:35]


def may_be_trailer(name: bytes) -> bool:
    """Whether a field may pass in the trailers of a message (RFC 9110, section 6.5.1).

    A recipient needs some fields before the body. It could also take some trailers for headers that the load
    balancer has checked. Both kinds are dropped.

    Args:
        name: The name from the sender.
    """
    name = folded(name)
    return name not in _NEVER_TRAILERS and not is_forwarding(name)


def to_replica(
    headers: Sequence[Header], *, client: str, scheme: str, request_id: str, trace: bytes, via: str = ""
) -> list[Header]:
    """Return the headers of a request for the replica.

    Hop-by-hop headers are dropped. Without a trusted proxy, all forwarding headers of the client are dropped
    too, and the load balancer adds `X-Forwarded-For`, `X-Forwarded-Proto` and `X-Forwarded-Host`. The
    forwarding headers of a trusted proxy are kept: `X-Forwarded-For` gets the proxy's address at its end, and
    `X-Forwarded-Proto` and `X-Forwarded-Host` are added if they are missing. `X-Request-Id` is added if it is
    missing.

    Args:
        headers: The headers from the client.
        client: Address of the client; empty if unknown.
        scheme: `http`, `https`, `ws` or `wss`.
        request_id: The value of `X-Request-Id`, or a random id.
        trace: The `traceparent` for the replica.
        via: Address of the trusted proxy that sent the request; empty: none.
    """
    parts = split(headers, trusted=bool(via))
    kept, hops = parts.kept, parts.hops
    if parts.has_tracestate and parts.traces != [trace_id(trace)]:
        kept = [header for header in kept if header[0].lower() != b"tracestate"]
    if peer := via or client:
        hops.append(peer.encode("ascii", "replace"))
    if hops:
        kept.append((b"x-forwarded-for", b", ".join(hops)))
    if not parts.told_proto:
        kept.append(_PROTO.get(scheme) or (b"x-forwarded-proto", scheme.encode()))
    if parts.host and not parts.told_host:
        kept.append((b"x-forwarded-host", parts.host))
    if not parts.request_id:
        kept.append((b"x-request-id", request_id.encode()))
    kept.append((b"traceparent", trace))
    return kept


class RequestHeaders:
    """The headers of a request, sorted by their roles."""

    def __init__(self) -> None:
        self.kept: list[Header] = []
        """Headers that pass unchanged."""
        self.hops: list[bytes] = []
        """The values of `X-Forwarded-For` from a trusted proxy."""
        self.host = b""
        """The value of `Host`; empty if there is none."""
        self.request_id = b""
        """The first value of `X-Request-Id` that is not empty; empty if there is none."""
        self.told_proto = False
        """Whether `kept` has `X-Forwarded-Proto`."""
        self.told_host = False
        """Whether `kept` has `X-Forwarded-Host`."""
        self.traces: list[bytes] = []
        """The trace ids of all `traceparent`."""
        self.has_tracestate = False
        """Whether `kept` has `tracestate`."""


def split(headers: Iterable[Header], *, trusted: bool = False) -> RequestHeaders:
    """Sort the headers of a request in one pass.

    Args:
        headers: The headers from the client.
        trusted: Whether a trusted proxy has sent them.
    """
    parts = RequestHeaders()
    named: frozenset[bytes] = frozenset()
    for header in headers:
        role = _role(header[0], trusted=trusted)
        if role is _Role.CONNECTION:
            named |= named_by(header[1])
        elif role is None or _keeps(parts, role, header[1]):
            parts.kept.append(header)
    if named:
        parts.kept = [header for header in parts.kept if header[0].lower() not in named]
    return parts


@lru_cache(maxsize=1024)
def _role(name: bytes, *, trusted: bool) -> _Role | None:
    """Return the role of a header. Most requests have the same names."""
    lower = name.lower()
    if (role := _IN_REQUESTS.get(lower)) is not None:
        return role
    resembled = folded(lower)
    if is_forwarding(resembled):
        # A trusted proxy may pass on a client's `X_Forwarded_For` unchecked, so only exact names count.
        return _FROM_TRUSTED.get(lower) if trusted and resembled == lower else _Role.DROPPED
    return _Role.DROPPED if resembled != lower and resembled in _SHADOWED else None


def _keeps(parts: RequestHeaders, role: _Role, value: bytes) -> bool:
    """Record the value of a header with a role, and return whether the header passes unchanged."""
    match role:
        case _Role.HOST:
            parts.host = parts.host or value
            return True
        case _Role.REQUEST_ID:
            if parts.request_id or not value.strip():
                return False
            parts.request_id = value
            return True
        case _Role.FORWARDED_FOR:
            parts.hops.append(value)
            return False
        case _Role.FORWARDED_PROTO:
            parts.told_proto = parts.told_proto or bool(value.strip())
            return bool(value.strip())
        case _Role.FORWARDED_HOST:
            parts.told_host = parts.told_host or bool(value.strip())
            return bool(value.strip())
        case _Role.TRACEPARENT:
            parts.traces.append(trace_id(value))
            return False
        case _Role.TRACESTATE:
            parts.has_tracestate = True
            return True
    return False


def to_client(headers: Sequence[Header]) -> list[Header]:
    """Return the headers of an answer for the client.

    Args:
        headers: The headers from the replica.
    """
    named: frozenset[bytes] = frozenset()
    for name, value in headers:
        if name.lower() == b"connection":
            named |= named_by(value)
    dropped = HOP_BY_HOP | named
    return [(name, value) for name, value in headers if name.lower() not in dropped]


def named_by(connection: bytes) -> frozenset[bytes]:
    """Return the headers that `Connection` declares to be hop-by-hop (RFC 9110, section 7.6.1).

    `PROTECTED` headers and forwarding headers are left out.

    Args:
        connection: The value of `Connection`.
    """
    value = connection.lower()
    if value in _USUAL:
        return _NONE
    named = (token.strip() for token in value.split(b","))
    return frozenset(name for name in named if name not in PROTECTED and not is_forwarding(name))
