"""HTML error pages for browsers. Other clients get the load balancer's errors as JSON.

The built-in page is self-contained, because the service that could serve its assets may be down.
"""

import os
import re
from collections.abc import Callable, Mapping
from html import escape
from http import HTTPStatus
from pathlib import Path

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.local_response import LocalResponse
from loadbalancer.proxy.message.raw_head import get_header_values, parse_qualities
from loadbalancer.telemetry.throttled_log import ThrottledLog

CACHE_SECONDS = 1.0
"""How long the directory listing and the pages are cached."""

MAX_PAGE_BYTES = 256 * 1024
"""Maximum size of a custom error page. Pages must be small because any client can cause an error, and reading
the file blocks the event loop.
"""

PAGE_NAME = re.compile(r"(?:maintenance|[45](?:[0-9]{2}|xx))\.html")
PAGE_LIKE_NAME = re.compile(r"[^.].*\.[sx]?html?(?:\.txt)?|[45][0-9x]{2}", re.IGNORECASE)

_PAGE_TEMPLATE = """<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{status}</title>
<link rel="icon" href="data:,">
<style>
html {{ background: Canvas; color: CanvasText; font: 1.05rem/1.5 system-ui, sans-serif; }}
main {{ max-width: 36rem; margin: 18vh auto 0; padding: 0 1rem; overflow-wrap: anywhere; }}
h1 {{ font-size: 1.6rem; line-height: 1.25; }}
p + p {{ margin-top: 2rem; padding-top: 1rem; border-top: 1px solid #8886; font-size: .9rem; }}
</style>
</head>
<body>
<main>
<h1>{heading}</h1>
<p>{hint}</p>
<p>{status}: {message}</p>
</main>
</body>
</html>
"""

_TEXT_BY_STATUS = {
    401: ("This site requires a password", "Please reload the page and enter your username and password."),
    403: (
        "You do not have access to this site",
        "It may be available from another network, such as your office network.",
    ),
    404: ("Page not found", "Please check the address for typos."),
    429: ("Too many requests", "Please wait a moment, and try again."),
    503: ("This site is not available right now", "Please try again in a moment."),
}
_MAINTENANCE_TEXT = "This site is down for maintenance", "Please come back a little later."

_JAVA_DEFAULT_TYPES = {b"text/html", b"image/gif", b"image/jpeg"}
"""Java's HttpURLConnection sends these types in its default `Accept`, although it is not a browser."""

_HTML_CONTENT_TYPE = ("Content-Type", "text/html; charset=utf-8")
_CSP_HEADER = ("Content-Security-Policy", "default-src 'none'; style-src 'unsafe-inline'; img-src data:")
_VARY_HEADER = ("Vary", "Accept")

log = structlog.get_logger(__name__)


class ErrorPages:
    """Custom error pages from a directory (`--error-pages`). Edits take effect after `CACHE_SECONDS`.

    Args:
        uploaded: The pages that `up` has sent in place of a directory, with one character for each byte.
    """

    def __init__(
        self, folder: str, clock: Callable[[], float], uploaded: Mapping[str, str] | None = None
    ) -> None:
        self._folder = Path(folder)
        self._uploaded = {name: page.encode("latin-1", "replace") for name, page in (uploaded or {}).items()}
        self._clock = clock
        self._cache: dict[str, tuple[float, bytes | None]] = {}
        """Maps a file name to (time of the last read, content). The content is None if the file is missing,
        unreadable or too large.
        """
        self._unusable_log = ThrottledLog(
            log.warning, "error page not used", code=LogCode.ERROR_PAGE_UNUSABLE, limit=1
        )
        self._misnamed: set[str] = set()
        self._report_misnamed_pages()

    def find(self, status: int, *, maintenance: bool) -> bytes | None:
        """Return the custom page for an error status, or None if there is none.

        The first file that exists is used. For status 503, the order is `maintenance.html` (only in
        maintenance mode), `503.html`, `5xx.html`.
        """
        names = ["maintenance"] * maintenance + [str(status), f"{status // 100}xx"]
        if self._clock() - self._listed_at >= CACHE_SECONDS:
            self._report_misnamed_pages()
        return next((page for name in names if (page := self._get_page(f"{name}.html")) is not None), None)

    def _report_misnamed_pages(self) -> None:
        """Warn once about each file that seems to be meant as an error page but has an unsupported name, such
        as `503.htm`.
        """
        self._listed_at = self._clock()
        if self._uploaded:
            return
        try:
            names = os.listdir(self._folder)
        except OSError:
            return  # The page lookup reports an unreadable directory.
        misnamed = {
            name for name in names if PAGE_LIKE_NAME.fullmatch(name) and not PAGE_NAME.fullmatch(name)
        }
        for name in sorted(misnamed - self._misnamed):
            log.warning(
                "error page not used",
                code=LogCode.ERROR_PAGE_UNUSABLE,
                file=str(self._folder / name),
                reason="name it like 503.html, 5xx.html, 4xx.html or maintenance.html",
            )
        self._misnamed = misnamed

    def _get_page(self, name: str) -> bytes | None:
        if self._uploaded:
            return self._uploaded.get(name)
        now = self._clock()
        if name not in self._cache or now - self._cache[name][0] >= CACHE_SECONDS:
            self._cache[name] = now, self._load(self._folder / name)
        return self._cache[name][1]

    def _load(self, path: Path) -> bytes | None:
        try:
            if not path.is_file():
                return None
            if path.stat().st_size <= MAX_PAGE_BYTES:
                return path.read_bytes()
            reason = f"the file is larger than {MAX_PAGE_BYTES} bytes"
        except OSError as error:
            reason = error.strerror or str(error)
        self._unusable_log.log(file=str(path), reason=reason)
        return None


def negotiate_error_response(
    response: LocalResponse, head: bytes, pages: ErrorPages | None = None, *, maintenance: bool = False
) -> LocalResponse:
    """Return an error response as HTML or JSON, whichever the client prefers.

    Args:
        response: A JSON error response from `failure_response`.
        head: The request head.
        pages: The service's custom pages, or None if it has none.
        maintenance: Whether the error is caused by maintenance mode.
    """
    if not prefers_html(b",".join(get_header_values(head, b"accept"))):
        return LocalResponse(
            response.status, response.body, (*response.headers, _VARY_HEADER), response.message
        )
    headers = (*[header for header in response.headers if header[0] != "Content-Type"], _VARY_HEADER)
    if (
        pages is not None
        and (custom_page := pages.find(response.status, maintenance=maintenance)) is not None
    ):
        # Without a charset in the header, the browser uses the byte-order mark or the meta element.
        content_type = _HTML_CONTENT_TYPE if _is_utf8(custom_page) else ("Content-Type", "text/html")
        return LocalResponse(response.status, custom_page, (content_type, *headers), response.message)
    heading, hint = _MAINTENANCE_TEXT if maintenance else _describe_status(response.status)
    status = f"{response.status} {HTTPStatus(response.status).phrase}"
    page = _PAGE_TEMPLATE.format(status=status, heading=heading, hint=hint, message=escape(response.message))
    body = page.encode(errors="backslashreplace")
    return LocalResponse(response.status, body, (_HTML_CONTENT_TYPE, _CSP_HEADER, *headers), response.message)


def _is_utf8(page: bytes) -> bool:
    try:
        page.decode()
    except UnicodeDecodeError:
        return False
    return b"\0" not in page  # ASCII text in UTF-16 is valid UTF-8 too.


def prefers_html(accept: bytes) -> bool:
    """Return whether `Accept` lists HTML and ranks it above JSON (RFC 9110, section 12.5.1)."""
    qualities = parse_qualities(accept)
    if qualities.keys() - {b"*", b"*/*"} == _JAVA_DEFAULT_TYPES:
        return False
    json_quality = next(
        (
            qualities[media_type]
            for media_type in (b"application/json", b"application/*", b"*/*")
            if media_type in qualities
        ),
        0,
    )
    return qualities.get(b"text/html", 0) > json_quality


def _describe_status(status: int) -> tuple[str, str]:
    """Return the heading and the hint that site visitors see for a status."""
    if status in _TEXT_BY_STATUS:
        return _TEXT_BY_STATUS[status]
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return (
            "This site did not respond",
            "Please try again. If you submitted a form, it may have been received.",
        )
    return "This request was rejected", "The reason is shown below."
