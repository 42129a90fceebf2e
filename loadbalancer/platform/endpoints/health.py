"""Tells `/lb/health` which of the leader's services are ready. `admin.endpoints.health` has the rules."""

from collections.abc import Mapping

from quart import Quart

from loadbalancer.admin.common.service_context import NO_SERVICE_MESSAGE
from loadbalancer.admin.endpoints.health import (
    Readiness,
    add_health_endpoint,
    get_readiness,
    get_worker_readiness,
)
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.endpoints.context import find_current_controller
from loadbalancer.platform.endpoints.services import has_service_prefix
from loadbalancer.platform.status.diagnosis import Diagnosis


def add_leader_health_endpoint(app: Quart, controllers: Mapping[str, ServiceController], role: str) -> None:
    add_health_endpoint(app, lambda: _collect_readiness(controllers), role, _find_diagnosis)


def _collect_readiness(controllers: Mapping[str, ServiceController]) -> list[Readiness]:
    """Return the readiness of the service that the request names, or of all services if it names none."""
    current = find_current_controller()
    if current is None:
        return [Readiness(True, NO_SERVICE_MESSAGE)]

    selected = [current]
    if not has_service_prefix():
        selected += [other for other in controllers.values() if other is not current]

    # Healthy workers must not hide that no request can be served.
    routed = [controller for controller in selected if _takes_requests(controller)]
    if routed:
        return [get_readiness(controller.pool.publisher, controller.service.problem) for controller in routed]
    return [_get_worker_readiness(controller) for controller in selected]


def _get_worker_readiness(controller: ServiceController) -> Readiness:
    # A Swarm would keep restarting an unhealthy load balancer, so that `resume` could not reach it.
    if controller.pool.replica_set.is_moved:
        return get_readiness(controller.pool.publisher)
    return get_worker_readiness(controller.pool.describe_processes(), controller.service.problem)


def _takes_requests(controller: ServiceController) -> bool:
    """Return whether a service is meant to serve requests. Its Procfile may turn out to have no `web`."""
    spec = controller.pool.running_spec
    return controller.published.settings.web and (spec.has_web or bool(spec.static))


def _find_diagnosis() -> Diagnosis | None:
    current = find_current_controller()
    return None if current is None else current.sampler.monitor.get_diagnosis()
