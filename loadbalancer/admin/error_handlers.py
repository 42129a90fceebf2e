"""Converts errors into responses. Handlers only raise them."""

import json
from email.utils import formatdate
from urllib.parse import urlsplit

import structlog
from quart import Quart, Response, request
from werkzeug.exceptions import HTTPException, MethodNotAllowed
from werkzeug.routing import RequestRedirect

from loadbalancer import __version__
from loadbalancer.admin.common.body_limits import get_body_limit
from loadbalancer.admin.common.responses import to_quart_response
from loadbalancer.api.commands import COMMANDS_HEADER, Message, list_commands
from loadbalancer.api.error_codes import ERROR_PREFIX, ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.api.release import RELEASE_HEADER
from loadbalancer.errors import LoadBalancerError
from loadbalancer.local_response import failure_response, response_for_error

_FAILED_START_CODES = (ErrorCode.REPLICA_START_FAILED, ErrorCode.START_TIMEOUT)

log = structlog.get_logger(__name__)


def add_error_handlers(app: Quart) -> None:
    """Convert exceptions into JSON error responses, and add the default headers to every response."""
    app.register_error_handler(HTTPException, _respond_to_http_error)
    app.register_error_handler(Exception, respond_to_error)
    app.after_request(_add_common_headers)


async def _respond_to_http_error(error: HTTPException) -> Response:
    # Keep Werkzeug's headers, such as Allow, except those that describe its HTML error page.
    headers = [
        (name, value)
        for name, value in error.get_headers()
        if name.lower() not in ("content-type", "content-length")
    ]

    status = error.code or 500
    message = error.description or error.name
    match status:
        case 404:
            message = f"'{request.path}' does not exist"
            code = ErrorCode.NOT_FOUND
        case 405:
            message = f"'{request.path}' does not accept {request.method}{_suggest_methods(error)}"
            code = ErrorCode.METHOD_NOT_ALLOWED
        case 413:
            limit = get_body_limit(request.method, request.path)
            message = f"the request body exceeds the limit of {limit} bytes"
            headers.append(("Connection", "close"))  # The body is not read.
            code = ErrorCode.BODY_TOO_LARGE
        case 408:
            code = ErrorCode.REQUEST_TIMEOUT
        case _:
            code = ErrorCode.BAD_REQUEST if status < 500 else ErrorCode.INTERNAL_ERROR

    return to_quart_response(failure_response(status, message, tuple(headers), code=code))


async def respond_to_error(error: Exception) -> Response:
    """Return the response for an error that a handler has raised. An unexpected error is logged."""
    local_response = response_for_error(error)
    if isinstance(error, LoadBalancerError) and _is_mistaken_for_a_page():
        message = f"{error}; if {request.path} is a page of your site, start with --admin-paths lb"
        local_response = failure_response(error.status, message, error.headers, code=error.code)

    if local_response.status == 500:
        # A replica that does not start is no fault of this program, so a traceback explains nothing.
        is_failed_start = isinstance(error, LoadBalancerError) and error.code in _FAILED_START_CODES
        log.error(
            "request failed",
            code=LogCode.REQUEST_FAILED,
            path=request.path,
            reason=str(error),
            **({} if is_failed_start else {"exc_info": error}),
        )

    response = to_quart_response(local_response)
    if isinstance(error, LoadBalancerError) and error.args and isinstance(error.args[0], Message):
        commands = list_commands(Message(ERROR_PREFIX, error.args[0]))
        response.headers[COMMANDS_HEADER] = json.dumps(commands)
    return response


async def _add_common_headers(response: Response) -> Response:
    response.headers.setdefault("Date", formatdate(usegmt=True))
    response.headers.setdefault("Cache-Control", "no-store")
    response.headers.setdefault("X-Content-Type-Options", "nosniff")
    response.headers[RELEASE_HEADER] = __version__

    # Werkzeug redirects paths with repeated slashes, for example. It does not see the client's scheme, so its
    # absolute URL may be wrong.
    if isinstance(request.routing_exception, RequestRedirect) and "Location" in response.headers:
        location = urlsplit(response.headers["Location"])
        response.headers["Location"] = location._replace(scheme="", netloc="").geturl()
    return response


def _suggest_methods(error: HTTPException) -> str:
    """Return the end of the message for a 405 response, which names the methods that the path accepts."""
    allowed = error.valid_methods if isinstance(error, MethodNotAllowed) else None
    methods = sorted(set(allowed or ()) - {"HEAD", "OPTIONS"})
    return f"; use {' or '.join(methods)}" if methods else ""


def _is_mistaken_for_a_page() -> bool:
    """Return whether a browser has opened an admin path that `--admin-paths lb` would leave to the site."""
    is_page_request = not request.query_string and "text/html" in request.headers.get("Accept", "")
    return is_page_request and request.path in ("/add", "/rm", "/rep")
