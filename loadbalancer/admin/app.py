"""The Quart application that serves the admin API: `/rep`, `/add`, `/rm` and `/lb/…`.

The handlers are in `routes`. They raise errors, and only the functions in `add_error_handlers` convert these
into responses.
"""

import json
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from email.utils import formatdate
from urllib.parse import urlsplit

import structlog
from quart import Quart, Response, request
from quart_schema import Info, QuartSchema, hide
from quart_schema.openapi import HttpSecurityScheme
from werkzeug.exceptions import HTTPException, MethodNotAllowed
from werkzeug.routing import RequestRedirect

from loadbalancer import __version__
from loadbalancer.admin.auth.token_auth import AdminAuth, add_auth
from loadbalancer.admin.common.body_limits import get_body_limit
from loadbalancer.admin.common.responses import to_quart_response
from loadbalancer.admin.common.service_context import (
    NO_SERVICE_MESSAGE,
    ManagedService,
    current_service,
    find_current_service,
)
from loadbalancer.admin.idempotency import add_idempotency
from loadbalancer.admin.openapi import AdminOpenApiProvider
from loadbalancer.admin.routes.dashboard import add_dashboard_routes
from loadbalancer.admin.routes.events import add_event_routes
from loadbalancer.admin.routes.health import Readiness, add_health_route, get_readiness, get_worker_readiness
from loadbalancer.admin.routes.pause import add_pause_routes
from loadbalancer.admin.routes.replicas import add_replica_routes
from loadbalancer.admin.routes.ring import add_ring_routes
from loadbalancer.api.commands import COMMANDS_HEADER, Message, list_commands
from loadbalancer.api.error_codes import ERROR_CODE_HEADER, ERROR_PREFIX, ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.api.status import ServiceOwner
from loadbalancer.config.services import ConfigWarning
from loadbalancer.errors import LoadBalancerError, UnknownReplicaError
from loadbalancer.local_response import failure_response, response_for_error
from loadbalancer.platform.certificates.manager import CertificateManager
from loadbalancer.platform.routes.apply import (
    ApplyFunction,
    DescribeChange,
    add_apply_route,
    add_change_route,
)
from loadbalancer.platform.routes.backup import BackupCommands, add_backup_routes
from loadbalancer.platform.routes.certificates import add_certificate_routes
from loadbalancer.platform.routes.cron import add_cron_routes
from loadbalancer.platform.routes.deployments import add_deployment_routes
from loadbalancer.platform.routes.jobs import add_job_routes
from loadbalancer.platform.routes.logs import add_log_routes
from loadbalancer.platform.routes.processes import add_process_routes
from loadbalancer.platform.routes.projects import ProjectCommands, add_project_routes
from loadbalancer.platform.routes.rollback import RollbackRoutes, add_rollback_route
from loadbalancer.platform.routes.services import (
    SERVICE_PATH_PREFIX,
    add_owner_hint,
    add_service_check,
    add_service_routes,
    has_service_prefix,
)
from loadbalancer.platform.routes.status import StatusInputs, add_status_route
from loadbalancer.platform.routes.uploads import add_upload_routes
from loadbalancer.platform.status.diagnosis import Diagnosis
from loadbalancer.platform.status.summary import StatusProblem
from loadbalancer.telemetry.counters import UnmatchedRequest
from loadbalancer.telemetry.metrics import METRICS_CONTENT_TYPE, MetricFamilies, render_metrics
from loadbalancer.util.tasks import collect_gradually

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class AdminContext:
    """The state and callbacks that the admin API needs from the load balancer as a whole, rather than from
    one service.

    Args:
        auth: Authenticates and authorizes requests.
        services: All services, by name.
        apply: Applies a configuration file.
        forget: Deletes the saved versions of a removed service.
        collect_metrics: Returns the current values of all metrics.
        certificates: Manages the TLS certificates.
        unmatched_requests: Recent requests that matched no service.
        config_errors: Returns the errors that keep all or part of the configuration from being applied.
        retired: Returns the names of removed services whose versions are still saved.
        owners: Returns the project of each running or removed service that has one.
        warnings: Returns the configuration warnings.
        recovery: Returns why the list of services had to be recovered from a copy, or "".
        startup_problems: Returns the problems that the start of the control plane has found.
        describe_change: Returns the state of a configuration change of the addressed service.
        projects: Carries out `up` and `down`.
        rollbacks: Carries out `rollback`.
        backups: Carries out `backup` and `restore`.
        backend: The name of the backend that runs the replicas.
    """

    auth: AdminAuth
    services: Mapping[str, ManagedService]
    apply: ApplyFunction
    forget: Callable[[str], Awaitable[None]]
    collect_metrics: Callable[[], MetricFamilies]
    certificates: CertificateManager
    unmatched_requests: Iterable[UnmatchedRequest] = ()
    config_errors: Callable[[], Sequence[str]] = tuple
    retired: Callable[[], Sequence[str]] = tuple
    owners: Callable[[], dict[str, ServiceOwner]] = dict
    warnings: Callable[[], Sequence[ConfigWarning]] = tuple
    describe_change: DescribeChange | None = None
    projects: ProjectCommands | None = None
    backups: BackupCommands | None = None
    recovery: Callable[[], str] = str
    startup_problems: Callable[[], Sequence[StatusProblem]] = tuple
    backend: str = ""
    rollbacks: RollbackRoutes | None = None


def create_admin_app(context: AdminContext, role: str = "", *, needs_token: bool) -> Quart:
    """Create the Quart application of the admin API.

    One application serves all services, so the caller must select the service of each request with
    `bind_service`.

    Args:
        context: The state that all services share.
        role: The failover role that `/lb/health` reports, or an empty string without failover.
        needs_token: Whether an admin token is configured.
    """
    app = Quart(__name__, static_folder=None)
    app.config["RESPONSE_TIMEOUT"] = None  # Event streams stay open indefinitely.
    app.json.sort_keys = False  # type: ignore[attr-defined]
    QuartSchema(
        app,
        openapi_path="/lb/openapi.json",
        openapi_provider_class=AdminOpenApiProvider,
        swagger_ui_path=None,
        redoc_ui_path=None,
        scalar_ui_path=None,
        info=Info(
            "loadbalancer",
            __version__,
            description="Admin API of a load balancer that manages its own replicas.",
        ),
        security_schemes={"token": HttpSecurityScheme(scheme="bearer")} if needs_token else None,
        security=[{"token": []}] if needs_token else None,
    )
    add_auth(app, context.auth)
    add_service_check(app, context.services)
    add_idempotency(app)
    add_error_handlers(app, context.services)
    add_health_route(
        app,
        lambda: _collect_readiness(context),
        role,
        _find_diagnosis,
    )
    add_status_route(app, lambda: _collect_status_inputs(context))
    add_metrics_route(app, context.collect_metrics)
    add_replica_routes(app)
    add_deployment_routes(app, context.rollbacks.make_request if context.rollbacks else None)
    if context.rollbacks is not None:
        add_rollback_route(app, context.rollbacks)
    add_job_routes(app, lambda: context.auth.identify_sender().client)
    add_upload_routes(app)
    add_pause_routes(app)
    add_cron_routes(app)
    add_process_routes(app)
    add_log_routes(app)
    add_event_routes(app)
    add_ring_routes(app)
    add_service_routes(
        app, context.services, context.config_errors, context.retired, context.owners, context.backend
    )
    add_apply_route(app, context.apply, context.forget)
    if context.describe_change is not None:
        add_change_route(app, context.describe_change)
    if context.projects is not None:
        add_project_routes(app, context.projects)
    if context.backups is not None:
        add_backup_routes(app, context.backups)
    add_certificate_routes(app, context.certificates)
    add_dashboard_routes(app)
    return app


def add_error_handlers(app: Quart, services: Mapping[str, ManagedService] | None = None) -> None:
    """Register handlers that convert exceptions into JSON error responses and add default headers to every
    response.

    Args:
        app: The application to register the handlers with.
        services: All services by name, or None if this process runs no services.
    """

    @app.errorhandler(HTTPException)
    async def handle_http_error(error: HTTPException) -> Response:
        # Keep Werkzeug's headers, such as Allow, except those that describe its HTML error page.
        headers = [
            (name, value)
            for name, value in error.get_headers()
            if name.lower() not in ("content-type", "content-length")
        ]
        match error.code:
            case 404:
                message = f"'{request.path}' does not exist"
                code = ErrorCode.NOT_FOUND
            case 405:
                message = f"'{request.path}' does not accept {request.method}{_suggest_methods(error)}"
                code = ErrorCode.METHOD_NOT_ALLOWED
            case 413:
                message = (
                    f"the request body exceeds the limit of {get_body_limit(request.method, request.path)} "
                    "bytes"
                )
                headers.append(("Connection", "close"))  # The body is not read.
                code = ErrorCode.BODY_TOO_LARGE
            case 408:
                message = error.description or error.name
                code = ErrorCode.REQUEST_TIMEOUT
            case _:
                message = error.description or error.name
                code = ErrorCode.BAD_REQUEST if (error.code or 500) < 500 else ErrorCode.INTERNAL_ERROR
        return to_quart_response(failure_response(error.code or 500, message, tuple(headers), code=code))

    @app.errorhandler(Exception)
    async def handle_exception(error: Exception) -> Response:
        if isinstance(error, UnknownReplicaError):
            error = add_owner_hint(error, services or {})
        local_response = response_for_error(error)
        if isinstance(error, LoadBalancerError) and _is_mistaken_for_a_page():
            message = f"{error}; if {request.path} is a page of your site, start with --admin-paths lb"
            local_response = failure_response(error.status, message, error.headers, code=error.code)
        if local_response.status == 500:
            log.error(
                "request failed",
                code=LogCode.REQUEST_FAILED,
                path=request.path,
                reason=str(error),
                exc_info=error,
            )

        response = to_quart_response(local_response)
        if isinstance(error, LoadBalancerError) and error.args and isinstance(error.args[0], Message):
            commands = list_commands(Message(ERROR_PREFIX, error.args[0]))
            response.headers[COMMANDS_HEADER] = json.dumps(commands)
        return response

    @app.after_request
    async def add_common_headers(response: Response) -> Response:
        response.headers.setdefault("Date", formatdate(usegmt=True))
        response.headers.setdefault("Cache-Control", "no-store")
        response.headers.setdefault("X-Content-Type-Options", "nosniff")
        if ERROR_CODE_HEADER in response.headers:
            # The client takes an error without this header for that of a release that lists no commands.
            response.headers.setdefault(COMMANDS_HEADER, "[]")
        if isinstance(request.routing_exception, RequestRedirect) and "Location" in response.headers:
            response.headers["Location"] = _relative_location(request.routing_exception.new_url)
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


def _relative_location(url: str) -> str:
    """Convert the absolute URL of a Werkzeug redirect into a relative URL for the `Location` header.

    Werkzeug redirects paths with repeated slashes, for example. Its URL may be wrong, because it sees neither
    the client's scheme nor the service name that was stripped from the request path. This function restores
    the service name.
    """
    location = urlsplit(url)._replace(scheme="", netloc="").geturl()
    return (
        SERVICE_PATH_PREFIX + current_service().published.name + location.removeprefix("/lb")
        if has_service_prefix()
        else location
    )


def _collect_readiness(context: AdminContext) -> list[Readiness]:
    """Return the readiness of the service that the request names, or of all services if it names none."""
    if (current := find_current_service()) is None:
        return [Readiness(True, NO_SERVICE_MESSAGE)]
    others = () if has_service_prefix() else context.services.values()
    services = [current, *(managed for managed in others if managed.fleet is not current.fleet)]
    # Healthy workers must not hide that no request can be served.
    if routed := [managed.service for managed in services if _takes_requests(managed)]:
        return [get_readiness(service.fleet.publisher, service.problem) for service in routed]
    return [get_worker_readiness(one.fleet.describe_processes(), one.service.problem) for one in services]


def _find_diagnosis() -> Diagnosis | None:
    current = find_current_service()
    return None if current is None else current.sampler.monitor.get_diagnosis()


def _takes_requests(managed: ManagedService) -> bool:
    """Return whether a service is meant to serve requests. Its Procfile may turn out to have no `web`."""
    spec = managed.fleet.running_spec
    return managed.published.settings.web and (spec.has_web or bool(spec.static))


def _collect_status_inputs(context: AdminContext) -> StatusInputs:
    services = [(managed.published, managed.sampler) for managed in context.services.values()]
    return StatusInputs(
        services,
        context.certificates.list_states(),
        context.config_errors(),
        context.unmatched_requests,
        context.warnings(),
        context.recovery(),
        context.startup_problems(),
    )


def add_metrics_route(app: Quart, collect: Callable[[], MetricFamilies]) -> None:

    @app.get("/lb/metrics")
    @hide
    async def prometheus() -> Response:
        """Return the metrics in the Prometheus text format."""
        text = b"".join(await collect_gradually(render_metrics(collect())))
        return Response(text, content_type=METRICS_CONTENT_TYPE)
