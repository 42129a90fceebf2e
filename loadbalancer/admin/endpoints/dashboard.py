"""Serves the dashboard at `/lb/` from the files in `static`, which are read once.

The Content-Security-Policy (W3C CSP Level 3) allows only same-origin resources and no inline code.
"""

import gzip
import re
from base64 import b64encode
from dataclasses import dataclass
from functools import cache
from hashlib import sha256
from importlib.resources import files

from quart import Quart, Response, request
from quart_schema import hide
from werkzeug.exceptions import NotFound

CONTENT_TYPES = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
    "txt": "text/plain; charset=utf-8",
}
"""Content types by file extension. Files with other extensions are not served."""

INDEX_FILE = "index.html"

CONTENT_SECURITY_POLICY = "; ".join(
    (
        "default-src 'none'",
        *(f"{content_type}-src 'self'" for content_type in ("script", "style", "img", "connect")),
        *("form-action 'self'", "base-uri 'none'", "frame-ancestors 'none'"),
    )
)


_COMMENT_LINES = re.compile(rb"^ *(?://[^\n]*|/\*(?!!).*?\*/)", re.MULTILINE | re.DOTALL)
"""Matches the comments that start a line, except a vendored library's license notice."""


@dataclass(frozen=True)
class StaticAsset:
    """A static file of the dashboard.

    Args:
        compressed: The gzip-compressed content.
        headers: The response headers.
    """

    compressed: bytes
    headers: dict[str, str]

    @property
    def content(self) -> bytes:
        """The uncompressed content. It is not kept, because every browser accepts gzip."""
        return gzip.decompress(self.compressed)


def minify(script: bytes) -> bytes:
    """Remove the comments and the indentation of a script or a style sheet. Line numbers stay the same.

    A string that spans lines would lose them too.
    """
    code = _COMMENT_LINES.sub(lambda comment: b"\n" * comment[0].count(b"\n"), script)
    return re.sub(rb"(?m)^ +", b"", code)


@cache
def load_assets() -> dict[str, StaticAsset]:
    """Load the dashboard's files, keyed by file name."""
    assets = {}
    for file in files("loadbalancer.admin").joinpath("static").iterdir():
        content_type = CONTENT_TYPES.get(file.name.rpartition(".")[2])
        if content_type is not None:
            content = file.read_bytes()
            if file.name.endswith((".js", ".css")):
                content = minify(content)

            headers = {
                "Content-Type": content_type,
                "Content-Security-Policy": CONTENT_SECURITY_POLICY,
                "Cache-Control": "no-cache",
                "ETag": f'"{b64encode(sha256(content).digest()[:12]).decode()}"',
                "Referrer-Policy": "no-referrer",
                "Vary": "Accept-Encoding",
                "X-Content-Type-Options": "nosniff",
            }
            assets[file.name] = StaticAsset(gzip.compress(content, mtime=0), headers)
    return assets


def add_dashboard_endpoints(app: Quart) -> None:
    assets = load_assets()

    @app.get("/lb")
    @hide
    async def page_without_slash() -> Response:
        return Response("", 308, {"Location": "/lb/"})

    @app.get("/lb/", defaults={"name": INDEX_FILE})
    @app.get("/lb/page/<name>")
    @hide
    async def page_file(name: str) -> Response:
        file = assets.get(name)
        if file is None:
            raise NotFound
        if file.headers["ETag"] in request.headers.get("If-None-Match", ""):
            return Response("", 304, file.headers)
        if "gzip" in request.headers.get("Accept-Encoding", ""):
            return Response(file.compressed, headers={**file.headers, "Content-Encoding": "gzip"})
        return Response(file.content, headers=file.headers)
