"""Evaluates conditional and range requests for a static file (RFC 9110, sections 13 and 14). No I/O.

A file's only validator is its ETag. A modification date would go backwards in a rollback, and a browser would
then be told that its copy of the bad version is current. Without a date, `If-Modified-Since` and
`If-Unmodified-Since` are ignored, as sections 13.1.3 and 13.1.4 require.
"""

import re
from typing import Final

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import BadRequestError
from loadbalancer.proxy.message.raw_head import get_header_values

find_condition: Final = re.compile(rb"\n[IiRr](?i:f-(?:none-)?match:|ange:)").search
"""Finds a header in a request head that calls for `evaluate_conditions`."""

_find_tags: Final = re.compile(rb'(?:W/)?"[^"]*+"').findall
_match_range: Final = re.compile(rb"[ \t]*+(\d{0,30})[ \t]*+-[ \t]*+(\d{0,30})").fullmatch


class StaticMethodError(BadRequestError):
    """A static file was requested with a method other than GET or HEAD, and there is no replica to ask.

    It must stay outside the compiled modules, where it would lose its class attributes.
    """

    code = ErrorCode.METHOD_NOT_ALLOWED
    status = 405
    headers = (("Allow", "GET, HEAD"),)


def get_ranges(head: bytes) -> list[bytes]:
    """Return the values of a request's `Range` headers, which only apply to GET (section 14.2)."""
    return get_header_values(head, b"range") if head.startswith(b"GET ") else []


def evaluate_conditions(head: bytes, etag: bytes, size: int) -> tuple[int, int, int]:
    """Return (status, offset, length) of the response to a GET or HEAD request for a file."""
    if (values := get_header_values(head, b"if-match")) and not _matches(values, etag, etag):
        return 412, 0, 0
    if _matches(get_header_values(head, b"if-none-match"), etag, b"W/" + etag):
        return 304, 0, 0
    ranges = get_ranges(head)
    if len(ranges) != 1 or not size or get_header_values(head, b"if-range") not in ([], [etag]):
        return 200, 0, size
    unit, _, spec = ranges[0].partition(b"=")
    if (
        unit.lower() != b"bytes" or not spec or b"," in spec
    ):  # A server may ignore a request for several ranges.
        return 200, 0, size
    found = _match_range(spec)
    if found is None:
        return 416, 0, 0
    first, last = found.groups()
    start = int(first) if first else max(0, size - int(last or b"0"))
    end = min(size, int(last) + 1) if first and last else size
    return (206, start, end - start) if start < end else (416, 0, 0)


def _matches(values: list[bytes], strong: bytes, weak: bytes) -> bool:
    return any(value == b"*" or not {strong, weak}.isdisjoint(_find_tags(value)) for value in values)
