"""The endpoint `/lb/services`, and the `/lb/services/NAME/…` prefix that addresses one service."""

from collections.abc import Collection, Mapping
from urllib.parse import urlsplit

from hypercorn.typing import Scope
from quart import Quart, Response, request
from quart_schema import document_response, hide
from werkzeug.routing import RequestRedirect

from loadbalancer.admin.auth.csrf import is_mutating
from loadbalancer.admin.common.response_schemas import ServicesResponse
from loadbalancer.admin.common.responses import success_response
from loadbalancer.admin.common.service_context import (
    NO_SERVICE_MESSAGE,
    UnknownServiceError,
    get_current_service_name,
)
from loadbalancer.admin.error_handlers import respond_to_error
from loadbalancer.api.commands import Message
from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.status import ServiceList, ServiceState
from loadbalancer.errors import BadRequestError, UnknownReplicaError
from loadbalancer.fleet.api_views import describe_version
from loadbalancer.platform.control.control import Control
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.endpoints.context import current_controller

SERVICE_PATH_PREFIX = "/lb/services/"

GLOBAL_PATH_PREFIXES = (
    "/lb/services",
    "/lb/retired/",
    "/lb/projects/",
    "/lb/certificates",
    "/lb/session",
    "/lb/backup",
    "/lb/restore",
    "/lb/revert-upgrade",
)
"""Prefixes of the admin paths that affect the whole load balancer rather than one service."""

_SERVICE_EXTENSION = "loadbalancer.service"
"""The ASGI scope extension that marks a request whose path originally included a service name."""


def split_service_path(scope: Scope, names: Collection[str]) -> tuple[str, Scope]:
    """Rewrite an admin request for `/lb/services/NAME/REST` into a request for `/lb/REST`.

    Args:
        scope: The ASGI scope of the request.
        names: The names of all services.

    Returns:
        The service name and the rewritten scope. If the path names no known service, the name is empty and
        the scope is unchanged.
    """
    if scope["type"] != "http" or not scope["path"].startswith(SERVICE_PATH_PREFIX):
        return "", scope
    name, _, rest = scope["path"].removeprefix(SERVICE_PATH_PREFIX).partition("/")
    if name not in names:
        return "", scope
    raw = scope["raw_path"].split(b"/", 4)
    return name, {
        **scope,
        "path": f"/lb/{rest}",
        "raw_path": b"/lb/" + b"".join(raw[4:]),
        "extensions": {**scope.get("extensions", {}), _SERVICE_EXTENSION: {}},
    }


def has_service_prefix() -> bool:
    """Return whether the current request used a `/lb/services/NAME/…` path."""
    return _SERVICE_EXTENSION in request.scope.get("extensions", {})


def add_service_hooks(app: Quart, services: Mapping[str, ServiceController]) -> None:
    """Register the hooks that all routes need on a load balancer with several services."""

    @app.before_request
    async def require_service() -> None:
        """Refuse a change that names no service, if projects share the server. The service that would be used
        may be somebody else's.
        """
        is_shared = len(services) > 1 and any(controller.project for controller in services.values())
        # `/add` and `/rm` have no way to name a service.
        if is_shared and request.path.startswith("/lb/") and _is_implicit_change():
            raise BadRequestError(
                f"this server has several services; name one with --service: {', '.join(services)}",
                code=ErrorCode.SERVICE_REQUIRED,
            )

    @app.after_request
    async def add_service_header(response: Response) -> Response:
        """Name the changed service in an `X-Service` response header, if there are several services and the
        request selected none.
        """
        name = get_current_service_name()
        is_ambiguous = len(services) > 1 and name != DEFAULT_SERVICE
        if is_ambiguous and response.status_code < 300 and _is_implicit_change():
            response.headers["X-Service"] = name
        return response

    @app.after_request
    async def restore_service_prefix(response: Response) -> Response:
        """Put the service's name back into a redirect, because Werkzeug has seen only the rewritten path."""
        is_redirect = (
            isinstance(request.routing_exception, RequestRedirect) and "Location" in response.headers
        )
        if is_redirect and has_service_prefix():
            location = urlsplit(response.headers["Location"])
            path = SERVICE_PATH_PREFIX + get_current_service_name() + location.path.removeprefix("/lb")
            response.headers["Location"] = location._replace(path=path).geturl()
        return response

    @app.errorhandler(UnknownReplicaError)
    async def handle_unknown_replica(error: UnknownReplicaError) -> Response:
        return await respond_to_error(_add_owner_hint(error, services))


def _add_owner_hint(error: UnknownReplicaError, services: Mapping[str, ServiceController]) -> BadRequestError:
    """Return an error that names the service to which the unknown replica belongs, or `error` itself if no
    service has that replica.
    """
    for name, controller in services.items():
        if controller is current_controller():
            continue
        if any(replica.hostname == error.hostname for replica in controller.pool.replica_set.all_members()):
            return BadRequestError(
                f"{error}: it belongs to the service '{name}' (--service {name})",
                code=ErrorCode.REPLICA_IN_OTHER_SERVICE,
            )
    return error


def _is_implicit_change() -> bool:
    """Return whether the current request changes one service without naming it."""
    is_global = request.path.startswith(GLOBAL_PATH_PREFIXES)
    return is_mutating(request.method, request.path) and not is_global and not has_service_prefix()


def add_service_endpoints(app: Quart, control: Control) -> None:
    services = control.controllers

    @app.get("/lb/services")
    @document_response(ServicesResponse)
    async def every_service() -> Response:
        """List the services with their routes and replica counts."""
        summaries = [_describe_service(controller) for controller in services.values()]
        listed = ServiceList(
            services=summaries,
            mistakes=control.list_config_errors(),
            retired=list(control.desired.retired),
            owners=control.desired.owners,
            backend=control.context.settings.effective_backend(),
        )
        return success_response(listed)

    @app.route("/lb/services/<name>", defaults={"rest": ""}, methods=["GET", "POST", "DELETE"])
    @app.route("/lb/services/<name>/<path:rest>", methods=["GET", "POST", "PUT", "DELETE"])
    @hide
    async def unknown(name: str, rest: str) -> Response:
        hint = f"available services: {', '.join(services)}" if services else NO_SERVICE_MESSAGE
        raise UnknownServiceError(Message(f"unknown service '{name}'; ", hint))


def _describe_service(controller: ServiceController) -> ServiceState:
    service, pool = controller.published, controller.pool
    version = describe_version(pool.version)
    return {
        "service": service.name,
        "host": list(service.hosts),
        "path": list(service.paths),
        "N": pool.size,
        "up": len(pool.snapshot.upstreams),
        "version": version["version"],
        "image": version["image"],
        "trouble": controller.service.problem or None,
        "project": controller.project or None,
        "waiting": not service.routes and service.settings.web,
    }
