"""Tells the requests for *pages* from those for static files, for the health checks.

An application that has run out of database connections still serves its style sheets, and still responds to
CORS preflights. Such responses therefore say nothing about its pages.
"""

from typing import Final

_EXTENSIONS_BY_KIND: Final = (
    b"css js mjs map wasm webmanifest txt",
    b"apng avif bmp gif ico jpeg jpg png svg webp",
    b"eot otf ttf woff woff2",
    b"m4a mp3 mp4 ogg wav webm",
)
_STATIC_EXTENSIONS: Final = set(b" ".join(_EXTENSIONS_BY_KIND).split())
"""Formats that applications often generate are left out, such as HTML, JSON, XML, CSV and PDF."""


def is_page_request(method: bytes, target: bytes) -> bool:
    """Return whether a request is neither for a static file nor an `OPTIONS` request."""
    if method == b"OPTIONS":
        return False

    path = target.partition(b"?")[0]
    return path.rpartition(b".")[2].lower() not in _STATIC_EXTENSIONS
