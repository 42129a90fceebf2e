"""Translates entity tags between the application and the clients of a service with `--compress`. No I/O.

A compressed response is a different representation, so it needs a different strong `ETag`: `"7f"` becomes
`"7f-lb-gzip"`. The suffix is removed again from conditional requests. A weak tag would be simpler, but
`If-Match` never matches one (RFC 9110, section 13.1.1), so clients could not update a resource safely.
"""

import re
from typing import Final

from loadbalancer.proxy.message.raw_head import HeaderFilter, get_header, get_header_values, replace_first
from loadbalancer.proxy.middleware.encoders import ENCODERS

IDENTITY: Final = b"identity"

# The coding is optional because some WebDAV clients strip Apache's suffix, `-gzip`, from every tag.
_SUFFIX: Final = re.compile(rb'-lb(?:-(%b))?"' % b"|".join((*ENCODERS, IDENTITY)))
_SUFFIXES: Final = (b'-lb"', *[b'-lb-%b"' % coding for coding in (*ENCODERS, IDENTITY)])
_STRONG_ETAG: Final = re.compile(rb'(\n(?i:etag):[ \t]*+"[^"\r]*+)"')
_ETAG: Final = re.compile(rb'(\n(?i:etag):[ \t]*+(?:W/)?"[^"\r]*+)"')
_OPAQUE_TAG: Final = re.compile(rb'"[^"]*+"')
_ETAG_HEADER: Final = HeaderFilter((b"etag",))
_CONDITION_NAMES = (b"if", b"if-match", b"if-none-match", b"if-range")
_CONDITION: Final = re.compile(rb"\n(?i:(%b)):[^\r]*+" % b"|".join(_CONDITION_NAMES))

CONDITION_HEADERS: Final = HeaderFilter(_CONDITION_NAMES)
"""The request headers that may contain ETags."""


def add_etag_suffix(head: bytes, coding: bytes) -> bytes:
    """Return the response head with `-lb-CODING` appended to its strong `ETag`. An empty `coding` means that
    the response is not compressed, and normally adds no suffix.

    If the application's own ETag already ends in such a suffix, another suffix is always added.
    `remove_etag_suffixes` then restores the original value correctly.
    """
    lines = _ETAG_HEADER.select(head)
    if not lines:
        return head
    tag = get_header(lines, b"etag")
    # The regexes below are slow, and a single ordinary tag does not need them.
    if len(lines) == len(b"\netag: \r") + len(tag) and lines.endswith(b'"\r') and _is_ordinary(tag):
        if not coding or tag.startswith(b"W/"):
            return head
        return replace_first(head, lines, b'%b-lb-%b"\r' % (lines[:-2], coding))
    has_suffix = _SUFFIX.search(tag) is not None
    if not (coding or has_suffix):
        return head
    suffix = b'-lb-%b"' % (coding or IDENTITY)
    return (_ETAG if has_suffix else _STRONG_ETAG).sub(rb"\1" + suffix, head)


def _is_ordinary(tag: bytes) -> bool:
    """Return whether a strong or weak ETag is well-formed and has none of our suffixes."""
    opaque = tag[2:] if tag.startswith(b"W/") else tag
    is_quoted = len(opaque) > 1 and opaque.startswith(b'"') and opaque.endswith(b'"')
    return is_quoted and ord('"') not in opaque[1:-1] and not any(tag.endswith(end) for end in _SUFFIXES)


def remove_etag_suffixes(head: bytes, coding: bytes) -> bytes:
    """Remove the compression suffixes from the ETags in a request head, which restores the application's own
    ETags.

    `coding` is the content coding that the response to this request would use. A suffix is kept wherever the
    ETag must not match. Range responses are never compressed, so they cannot continue a compressed download.
    Likewise, a copy that the client has cached in a different coding must not be confirmed as current.
    """
    is_read = head.startswith((b"GET ", b"HEAD "))

    def restore(line: re.Match[bytes]) -> bytes:
        name = line[1].lower()
        if name == b"if-range":
            return line[0].replace(b'-lb-%b"' % IDENTITY, b'"')
        if name == b"if-none-match" and is_read:
            usable = (IDENTITY, coding)
            return _SUFFIX.sub(
                lambda suffix: b'"' if (suffix[1] or b"gzip") in usable else suffix[0], line[0]
            )
        return _SUFFIX.sub(b'"', line[0])

    return _CONDITION.sub(restore, head)


def find_cached_coding(request_head: bytes, response_head: bytes, coding: bytes) -> bytes | None:
    """Return the content coding of the cached copy that a 304 response confirms. The result is `coding`,
    empty bytes for an uncompressed copy, or None if the ETags do not reveal it.
    """
    etags = _ETAG_HEADER.select(response_head)
    if not etags:
        return None
    plain = get_header(add_etag_suffix(etags, b""), b"etag")
    encoded = get_header(add_etag_suffix(etags, coding), b"etag")
    if plain == encoded:  # A weak tag is the same for all codings.
        return None
    client_tags = _OPAQUE_TAG.findall(b",".join(get_header_values(request_head, b"if-none-match")))
    if encoded in client_tags or encoded.replace(b'-lb-gzip"', b'-lb"') in client_tags:
        return coding
    return b"" if plain in client_tags else None
