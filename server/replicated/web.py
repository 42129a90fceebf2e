"""Routes and error handlers that the replicated services share.

After a retry, a client sees only the second response. A replica therefore lists its own refusals in
`/replication`, where the page finds them by request ID, and the proxy needs no header for a sample.
"""

import asyncio
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec
from quart import Quart, Request, Response, request
from werkzeug.datastructures import Headers
from werkzeug.exceptions import HTTPException

from server.background import BackgroundTask
from server.cluster.decode_errors import DECODE_ERRORS
from server.cluster.http_transport import MAX_QUEUED_BYTES, MESSAGES_CONTENT_TYPE, MESSAGES_PATH
from server.cluster.members import parse_members
from server.greeting import format_greeting
from server.rejection import RequestRejectedError, describe_http_error
from server.replicated.fault_injection import OFFLINE, STATUSES
from server.replicated.random_statuses import change_statuses
from server.replicated.responses import ERROR_CODE_HEADER, error_response, json_response, rejection_response
from server.replicated.segment_routing import SegmentRoutingApp
from server.replicated.service import ReplicatedService
from server.replicated.standalone_cluster import JOIN_PATH
from server.request_limit import SizeLimitedRequest
from server.url_encoding import check_encoding
from server.web_page import add_page_routes, redirect_browser_to_page

OVERLOAD_THRESHOLD_REQUESTS = 512
"""The heartbeat reports overload above this number of in-flight requests."""
MAX_BODY_BYTES = 64 * 1024


def make_app(service: ReplicatedService, page: Path) -> Quart:
    """Create a Quart app with the routes that `likes` and `ratings` share.

    The app starts and stops `service`, and serves the HTML file `page` at `/page`.
    """
    app = SegmentRoutingApp(__name__)
    app.request_class = _make_request_class(service)
    app.config["MAX_CONTENT_LENGTH"] = MAX_BODY_BYTES
    _add_random_statuses(app, service)
    app.before_serving(service.start)
    app.after_serving(service.stop)
    app.url_value_preprocessor(lambda *_: check_encoding(request.scope))
    add_page_routes(app, page)
    _add_health_routes(app, service)
    _add_status_routes(app, service)
    _add_cluster_routes(app, service)
    _add_error_handlers(app, service.settings.faults + 1)
    return app


def _add_random_statuses(app: Quart, service: ReplicatedService) -> None:
    seed = service.settings.status_seed
    if seed is None:
        return

    task = BackgroundTask(lambda: change_statuses(service, seed), "random statuses")
    app.after_serving(task.stop)

    @app.before_serving
    async def start() -> None:
        task.start()


def _make_request_class(service: ReplicatedService) -> type[Request]:
    class FleetRequest(SizeLimitedRequest):
        """A request class with a higher body size limit for authenticated peers, which may send snapshots."""

        def __init__(
            self,
            method: str,
            scheme: str,
            path: str,
            query: bytes,
            headers: Headers,
            *args: Any,
            **kwargs: Any,
        ) -> None:
            if path.startswith("/cluster/") and service.is_authorized(headers.get("Authorization")):
                kwargs["max_content_length"] = MAX_QUEUED_BYTES
            super().__init__(method, scheme, path, query, headers, *args, **kwargs)

    return FleetRequest


async def read_body() -> bytes:
    data = await request.get_data(as_text=False)
    return data if isinstance(data, bytes) else data.encode()


async def read_json_body() -> Any:
    """Parse the current request's body as JSON, or reject the request with 400."""
    try:
        return msgspec.json.decode(await read_body())
    except DECODE_ERRORS as error:
        raise RequestRejectedError(400, f"the body must be JSON: {error}") from None


def _add_health_routes(app: Quart, service: ReplicatedService) -> None:
    in_flight = 0
    inner_app = app.asgi_app

    async def counting_app(scope: Any, receive: Any, send: Any) -> None:
        nonlocal in_flight
        in_flight += 1
        try:
            await inner_app(scope, receive, send)
        finally:
            in_flight -= 1

    app.asgi_app = counting_app  # type: ignore[method-assign]

    @app.after_request
    async def name_replica(response: Response) -> Response:
        response.headers["X-Served-By"] = service.server_id
        return response

    @app.get("/")
    async def hello() -> Response:
        return redirect_browser_to_page(json_response(format_greeting(service.server_id)))

    @app.get("/heartbeat")
    async def heartbeat() -> Response:
        node = service.joined_node
        headers = {"X-Node": node.id}

        # An offline replica must not respond with 503, or it would be replaced after the start timeout.
        if service.is_leaving or node.status == OFFLINE:
            headers["X-Load"] = "draining"
        elif in_flight > OVERLOAD_THRESHOLD_REQUESTS or node.status == "overloaded":
            headers["X-Load"] = "overloaded"
        return Response("", 200, headers)


def _add_status_routes(app: Quart, service: ReplicatedService) -> None:
    @app.after_request
    async def record_refusal(response: Response) -> Response:
        if response.status_code == 503 and (request_id := request.headers.get("X-Request-Id")):
            service.record_refusal(request_id, response.headers.get(ERROR_CODE_HEADER, ""))
        return response

    @app.get("/replicas")
    async def statuses() -> Response:
        return json_response({"replicas": await service.query_statuses()})

    @app.get("/replication")
    async def replication() -> Response:
        parameters = service.inspector.parameters if service.inspector else ()
        key = tuple(request.args[name] for name in parameters if name in request.args)
        if 0 < len(key) < len(parameters):
            raise RequestRejectedError(400, f"to see a value, give {' and '.join(parameters)} together")

        return json_response({"replicas": await service.compare_replicas(key)})

    @app.put("/replicas/<hostname>")
    async def set_status(hostname: str) -> Response:
        payload = await read_json_body()
        status = payload.get("status") if isinstance(payload, dict) else None
        if status not in STATUSES:
            raise RequestRejectedError(400, f"status must be one of {', '.join(STATUSES)}")
        return json_response({"replicas": await service.set_status(hostname, status)})


def _add_cluster_routes(app: Quart, service: ReplicatedService) -> None:
    @app.before_request
    async def authenticate() -> None:
        needs_token = request.path.startswith("/cluster/") and request.path != JOIN_PATH
        if needs_token and not service.is_authorized(request.headers.get("Authorization")):
            raise RequestRejectedError(401, "only the fleet may use /cluster/")

    @app.put("/cluster/members")
    async def members() -> Response:
        await service.set_members(parse_members(await read_body()), request.host)
        return json_response("the members are known")

    @app.post(MESSAGES_PATH)
    async def messages() -> Response:
        replies = service.deliver(await read_body())
        return Response(replies, 200 if replies else 204, content_type=MESSAGES_CONTENT_TYPE)

    @app.get("/cluster/state")
    async def state() -> Response:
        description = service.describe()
        dumped = msgspec.json.encode(service.dump())
        return json_response({**description, "digest": sha256(dumped).hexdigest(), "bytes": len(dumped)})

    @app.post(JOIN_PATH)
    async def join() -> Response:
        # Cross-site pages cannot send this content type, and a proxied request may have a remote origin.
        is_local = request.remote_addr in ("127.0.0.1", "::1") and "Via" not in request.headers
        if service.coordinator is None or not is_local or request.mimetype != "application/json":
            raise RequestRejectedError(
                403, "joining is allowed only from this machine, and only at the first standalone replica"
            )
        payload = await read_json_body()
        if not isinstance(payload, dict) or type(payload.get("port")) is not int:
            raise RequestRejectedError(400, 'the body must be JSON such as {"port": 5001}')
        return json_response(service.coordinator.join(request.host, payload["port"]))


def _add_error_handlers(app: Quart, copies: int) -> None:
    @app.errorhandler(HTTPException)
    async def http_error(error: HTTPException) -> Response:
        return rejection_response(describe_http_error(error), error.code or 500)

    @app.errorhandler(Exception)
    async def failed(error: Exception) -> Response:
        if isinstance(error, asyncio.CancelledError):
            raise error
        return error_response(error, copies)
