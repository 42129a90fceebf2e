"""The ways in which servers decode a path."""

from collections.abc import Callable
from itertools import product
from urllib.parse import unquote_to_bytes, urlsplit


def url_path(text: str) -> str:
    """Parse the text as a URL and return its path, or an empty string if it is invalid."""
    try:
        return urlsplit(text).path
    except ValueError:
        return ""


def read_as(
    path: bytes,
    decodings: int,
    parameters: bool,
    merges: bool,
    backslash: bool,
    dots: bool,
    url: bool,
    trims: bool,
) -> bytes:
    """Read a path as a server with these properties reads it."""
    for _ in range(decodings):
        path = unquote_to_bytes(path)
    if trims:
        path = path.rstrip(bytes(range(0x21)))
    if url:
        path = url_path(path.decode("latin-1")).encode("latin-1")
    if backslash:
        path = path.replace(b"\\", b"/")
    segments = path.split(b"/")[1:]
    if parameters:
        segments = [segment.partition(b";")[0] for segment in segments]
    if merges:
        segments = [segment for segment in segments if segment]
    if dots:
        kept: list[bytes] = []
        for segment in segments:
            if segment == b"..":
                del kept[-1:]
            elif segment != b".":
                kept.append(segment)
        segments = kept
    return b"/" + b"/".join(segments)


READERS: list[Callable[[bytes], bytes]] = [
    lambda path, how=how: read_as(path, *how)  # type: ignore[misc]
    for how in product((0, 1, 2), *[(False, True)] * 6)
]

ENCODED = ["%2F", "%2f", "%2e", "%5c", "%3b", "%61", "%63luster", "%252F", "%2561", "%252e%252e"]
ENCODED += ["%3F", "%23", "%253f", "%09", "%0a", "%0D", "%2509", "%20", "%00"]
