"""Adds the platform's routes to the core's admin application."""

from quart import Quart

from loadbalancer.admin.auth.token_auth import AdminAuth
from loadbalancer.platform.control.control import Control
from loadbalancer.platform.routes.apply import add_apply_routes
from loadbalancer.platform.routes.certificates import add_certificate_routes
from loadbalancer.platform.routes.cron import add_cron_routes
from loadbalancer.platform.routes.deployments import add_deployment_routes
from loadbalancer.platform.routes.ended_work import add_ended_work_route
from loadbalancer.platform.routes.events import add_event_routes
from loadbalancer.platform.routes.health import add_leader_health_route
from loadbalancer.platform.routes.jobs import add_job_routes
from loadbalancer.platform.routes.logs import add_log_routes
from loadbalancer.platform.routes.playground import add_playground_routes
from loadbalancer.platform.routes.processes import add_process_routes
from loadbalancer.platform.routes.projects import add_project_routes
from loadbalancer.platform.routes.rollback import add_rollback_route
from loadbalancer.platform.routes.services import add_service_hooks, add_service_routes
from loadbalancer.platform.routes.status import add_status_route
from loadbalancer.platform.routes.upgrade import add_upgrade_routes
from loadbalancer.platform.routes.uploads import add_upload_routes


def add_platform_routes(app: Quart, control: Control, auth: AdminAuth, role: str) -> None:
    """Register the routes. The caller must select the service of each request with `bind_controller`.

    Args:
        role: The failover role that `/lb/health` reports, or an empty string without failover.
    """
    # The whole load balancer
    add_service_hooks(app, control.controllers)
    add_upgrade_routes(app, control)
    add_service_routes(app, control)
    add_apply_routes(app, control)
    add_project_routes(app, control)
    add_certificate_routes(app, control.context.certificates)
    add_leader_health_route(app, control.controllers, role)
    add_status_route(app, control)
    add_ended_work_route(app, control)
    add_playground_routes(app, control)

    # The addressed service
    add_deployment_routes(app, control)
    add_rollback_route(app, control)
    add_upload_routes(app)
    add_process_routes(app, control)
    add_job_routes(app, auth)
    add_cron_routes(app)
    add_log_routes(app)
    add_event_routes(app)
