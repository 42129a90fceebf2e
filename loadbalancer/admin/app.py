"""The Quart application that serves the admin API.

    GET    /rep    lists the replicas
    POST   /add    adds replicas
    DELETE /rm     removes replicas

`routes.replicas` has these three handlers, so read it next. All other paths are below `/lb/`, where the
platform adds its own.
"""

from collections.abc import Callable

from quart import Quart, Response
from quart_schema import hide

from loadbalancer.admin.auth.token_auth import AdminAuth, add_auth
from loadbalancer.admin.endpoints.dashboard import add_dashboard_endpoints
from loadbalancer.admin.endpoints.pause import add_pause_endpoints
from loadbalancer.admin.endpoints.replicas import replica_routes
from loadbalancer.admin.endpoints.ring import add_ring_endpoints
from loadbalancer.admin.error_handlers import add_error_handlers
from loadbalancer.admin.idempotency import add_idempotency
from loadbalancer.admin.openapi import add_openapi_endpoint
from loadbalancer.telemetry.metrics import METRICS_CONTENT_TYPE, MetricFamilies, render_metrics
from loadbalancer.util.tasks import collect_gradually


def create_admin_app(auth: AdminAuth, collect_metrics: Callable[[], MetricFamilies]) -> Quart:
    """Create the Quart application with the core's routes.

    One application serves all services, so the caller must select the service of each request with
    `bind_service`.
    """
    app = Quart(__name__, static_folder=None)
    app.config["RESPONSE_TIMEOUT"] = None  # Event streams stay open indefinitely.
    app.json.sort_keys = False  # type: ignore[attr-defined]

    app.register_blueprint(replica_routes)  # /rep, /add and /rm
    add_ring_endpoints(app)
    add_pause_endpoints(app)
    add_metrics_endpoint(app, collect_metrics)
    add_dashboard_endpoints(app)

    add_openapi_endpoint(app, needs_token=auth.is_required)
    add_auth(app, auth)
    add_idempotency(app)
    add_error_handlers(app)
    return app


def add_metrics_endpoint(app: Quart, collect: Callable[[], MetricFamilies]) -> None:

    @app.get("/lb/metrics")
    @hide
    async def prometheus() -> Response:
        """Return the metrics in the Prometheus text format."""
        text = b"".join(await collect_gradually(render_metrics(collect())))
        return Response(text, content_type=METRICS_CONTENT_TYPE)
