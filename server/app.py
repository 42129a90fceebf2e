"""The default sample app. It serves `/home` and `/heartbeat`, and responds with 400 to other paths.

The exception is a browser's request for `/`, which gets a welcome page instead of the 400.
"""

import json
import os
from collections.abc import Mapping
from html import escape

from quart import Quart, Response, request

from server.inline_connection import InlineConnection
from server.services import ServiceConfigError

PAGE = """<!DOCTYPE html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<meta name="color-scheme" content="light dark">
<link rel="icon" href="data:,">
<title>Sample replica</title>
<style>
body {{ font: 1.1rem/1.5 system-ui, sans-serif; max-width: 34rem; margin: 15vh auto; padding: 0 1rem }}
</style>
<main>
<h1>It works</h1>
<p>This is the sample replica <b>{name}</b>.</p>
<ul>
<li><a href="/home">/home</a> returns its greeting.</li>
<li><a href="/lb/">/lb/</a> is the dashboard of the load balancer in front of it.</li>
</ul>
</main>
</html>
"""

METHODS = ["GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"]


def _choose_home_id(server_id: str, environment: Mapping[str, str]) -> str:
    """Return what `/home` calls this replica: its hostname, or with `HOME_ID=number` its ring number."""
    choice = environment.get("HOME_ID") or "hostname"
    if choice == "hostname":
        return server_id
    if choice != "number":
        raise ServiceConfigError(f"HOME_ID must be hostname or number, not {choice[:40]!r}")
    if not environment.get("SERVER_NUMBER"):
        raise ServiceConfigError("HOME_ID=number needs SERVER_NUMBER; set it, or use the load balancer")
    return environment["SERVER_NUMBER"]


def create_app(server_id: str) -> Quart:
    """Create the app for the replica `server_id`, or raise `ServiceConfigError` if `HOME_ID` is invalid."""
    home_id = _choose_home_id(server_id, os.environ)
    app = Quart(__name__, static_folder=None)

    # The benchmark should measure the load balancer, so the sample avoids work that it does not need. Its
    # handlers never wait, its responses are too short to stall, and its greeting never changes.
    app.asgi_http_class = InlineConnection
    app.config["RESPONSE_TIMEOUT"] = None
    greeting = {"message": f"Hello from Server: {home_id}", "status": "successful"}
    greeting_json = json.dumps(greeting, separators=(",", ":")) + "\n"

    @app.get("/home")
    async def home() -> Response:
        return Response(greeting_json, content_type="application/json")

    @app.get("/heartbeat")
    async def heartbeat() -> Response:
        return Response("", 200)

    @app.route("/", defaults={"path": ""}, methods=METHODS)
    @app.route("/<path:path>", methods=METHODS)
    async def other(path: str) -> Response | tuple[dict[str, str], int]:
        if (
            request.path == "/"
            and request.method == "GET"
            and "text/html" in request.headers.get("Accept", "")
        ):
            return Response(PAGE.format(name=escape(server_id)), content_type="text/html; charset=utf-8")
        message = f"<Error> '{request.path}' endpoint does not exist in server replicas"
        return {"message": message, "status": "failure"}, 400

    return app
