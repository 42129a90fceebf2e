"""Adds the platform's routes to the core's admin application."""

from quart import Quart

from loadbalancer.admin.auth.token_auth import AdminAuth
from loadbalancer.platform.control.control import Control
from loadbalancer.platform.endpoints.apply import add_apply_endpoints
from loadbalancer.platform.endpoints.certificates import add_certificate_endpoints
from loadbalancer.platform.endpoints.cron import add_cron_endpoints
from loadbalancer.platform.endpoints.deployments import add_deployment_endpoints
from loadbalancer.platform.endpoints.ended_work import add_ended_work_endpoint
from loadbalancer.platform.endpoints.events import add_event_endpoints
from loadbalancer.platform.endpoints.health import add_leader_health_endpoint
from loadbalancer.platform.endpoints.jobs import add_job_endpoints
from loadbalancer.platform.endpoints.logs import add_log_endpoints
from loadbalancer.platform.endpoints.playground import add_playground_endpoints
from loadbalancer.platform.endpoints.processes import add_process_endpoints
from loadbalancer.platform.endpoints.projects import add_project_endpoints
from loadbalancer.platform.endpoints.rollback import add_rollback_endpoint
from loadbalancer.platform.endpoints.services import add_service_endpoints, add_service_hooks
from loadbalancer.platform.endpoints.status import add_status_endpoint
from loadbalancer.platform.endpoints.upgrade import add_upgrade_endpoints
from loadbalancer.platform.endpoints.uploads import add_upload_endpoints


def add_platform_endpoints(app: Quart, control: Control, auth: AdminAuth, role: str) -> None:
    """Register the routes. The caller must select the service of each request with `bind_controller`.

    Args:
        role: The failover role that `/lb/health` reports, or an empty string without failover.
    """
    # The whole load balancer
    add_service_hooks(app, control.controllers)
    add_upgrade_endpoints(app, control)
    add_service_endpoints(app, control)
    add_apply_endpoints(app, control)
    add_project_endpoints(app, control)
    add_certificate_endpoints(app, control.context.certificates)
    add_leader_health_endpoint(app, control.controllers, role)
    add_status_endpoint(app, control)
    add_ended_work_endpoint(app, control)
    add_playground_endpoints(app, control)

    # The addressed service
    add_deployment_endpoints(app, control)
    add_rollback_endpoint(app, control)
    add_upload_endpoints(app)
    add_process_endpoints(app, control)
    add_job_endpoints(app, auth)
    add_cron_endpoints(app)
    add_log_endpoints(app)
    add_event_endpoints(app)
