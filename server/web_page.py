"""Serves a service's web page at `/page`, along with its script and the files that all pages share.

The pages poll. A browser opens only six HTTP/1.1 connections to a server, so a stream for each tab would
block all requests from the sixth tab on. They send causal labels in a header, because overlapping responses
can put an older label into the cookie.
"""

from pathlib import Path

from quart import Quart, Response, request

_STATIC = Path(__file__).with_name("static")

SHARED_ASSETS = {
    "/page.css": _STATIC / "page.css",
    "/page.js": _STATIC / "page.js",
    **{f"/page/{file.name}": file for file in _STATIC.glob("*.js") if file.name != "page.js"},
}

_MEDIA_TYPES = {".css": "text/css", ".html": "text/html", ".js": "text/javascript"}

_JAVA_DEFAULT_TYPES = {"text/html", "image/gif", "image/jpeg"}
"""Java's HttpURLConnection asks for these types by default, although it is not a browser."""


def redirect_browser_to_page(response: Response) -> Response:
    """Return a redirect to the page if the current request comes from a browser, and otherwise `response`."""
    accepted = request.accept_mimetypes
    is_java_default = set(accepted.values()) - {"*", "*/*"} == _JAVA_DEFAULT_TYPES
    if accepted.quality("text/html") > accepted.quality("application/json") and not is_java_default:
        response = Response("", 302, {"Location": "/page"})

    response.vary.add("Accept")
    return response


def add_page_routes(app: Quart, page: Path) -> None:
    """Add routes for the HTML file `page`, for a script of the same name beside it, and for shared files."""
    files = {"/page": page, **SHARED_ASSETS}
    if (script := page.with_suffix(".js")).exists():
        files["/page/main.js"] = script

    for path, file in files.items():
        # The services take turns at one address, so a browser must not keep the script of another.
        async def show(body: bytes = file.read_bytes(), kind: str = _MEDIA_TYPES[file.suffix]) -> Response:
            return Response(body, 200, {"Cache-Control": "no-cache"}, content_type=f"{kind}; charset=utf-8")

        app.add_url_rule(path, path, show)

    @app.get("/favicon.ico")
    async def icon() -> Response:
        return Response("", 204)
