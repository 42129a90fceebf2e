"""Applies `depends-on` to the running services: what a service waits for, and what it must outlive.

Only new instances and the commands of a deployment wait. Adoption never does, so a restart of the load
balancer does not take a running site down because its database is slow.
"""

import asyncio
from collections.abc import Mapping

from loadbalancer.config.dependencies import compute_stop_order
from loadbalancer.fleet.model.dependencies import DependencyState
from loadbalancer.fleet.model.replica import Replica, ReplicaStatus
from loadbalancer.fleet.model.replica_health import get_display_state
from loadbalancer.fleet.model.replica_set import PoolPhase
from loadbalancer.fleet.rules.exit_reasons import strip_log_tail
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.state.deployment import Deployment, DeploymentStage

Controllers = Mapping[str, ServiceController]


def observe_dependencies(controllers: Controllers, service: str) -> list[DependencyState]:
    """Return the state of each service that `service` depends on, according to the latest configuration."""
    if (controller := controllers.get(service)) is None or controller.wanted is None:
        return []
    names = controller.wanted.options.depends_on
    return [_observe(name, controllers[name]) for name in names if name in controllers]


def order_for_stop(controllers: Controllers) -> list[list[str]]:
    """Return the names of the services in the groups in which they stop."""
    return compute_stop_order({name: _list_needed(controller) for name, controller in controllers.items()})


def collect_needed(controllers: Controllers) -> set[str]:
    """Return the names of the services that another one depends on."""
    return {name for controller in controllers.values() for name in _list_needed(controller)}


def list_dependents(controllers: Controllers, service: str) -> list[ServiceController]:
    """Return the controllers of the services that depend on `service` and stop before it."""
    earlier: list[str] = []
    for group in order_for_stop(controllers):
        if service in group:
            break
        earlier += group
    return [controllers[name] for name in earlier if service in _list_needed(controllers[name])]


def list_stale_dependents(controllers: Controllers, service: str, deployment: Deployment) -> list[str]:
    """Return the running dependents of a web service to which a finished deployment has given new containers.

    A program such as nginx resolves a service's name only when it starts. Nothing restarts it here, because
    a restart replaces its container, which may cost it files and connections, and most programs need none.
    """
    if service not in controllers or not _has_new_web_containers(controllers[service], deployment):
        return []

    return [
        dependent.published_entry.name
        for dependent in list_dependents(controllers, service)
        if dependent.pool.running_spec.image and dependent.pool.replica_set.all_members()
    ]


def _has_new_web_containers(controller: ServiceController, deployment: Deployment) -> bool:
    # The name of a Compose service belongs to its load balancer, which keeps its address.
    spec = controller.pool.running_spec
    if not spec.image or spec.container_template is not None:
        return False
    if deployment.old is None or deployment.started_at is None:
        return False

    # A failed deployment may have replaced containers too, on its way forward and back.
    age = controller.service.wall_clock() - deployment.started_at.timestamp()
    started_at = asyncio.get_running_loop().time() - age
    serving = (replica.serving_instance for replica in controller.pool.replica_set.members())
    return any(instance is None or instance.serving_since > started_at for instance in serving)


def _list_needed(controller: ServiceController) -> set[str]:
    """Return what the running replicas may need. During a change, they follow the old or the new options."""
    return {
        *controller.published_entry.options.depends_on,
        *(controller.wanted or controller.published_entry).options.depends_on,
    }


def _observe(name: str, controller: ServiceController) -> DependencyState:
    service = controller.service
    if service.pool.replica_set.phase is PoolPhase.CLOSING:
        return DependencyState(name, is_healthy=False, failure="it is stopping")

    # A first version that is baking, or waits for the rest of its change, is not current yet, but does serve.
    if not (controller.has_version or service.rollouts.is_complete or _is_baking(controller)):
        failure = "" if service.deployer.is_running else strip_log_tail(controller.status.message)
        return DependencyState(name, is_healthy=False, failure=failure)
    members = service.pool.replica_set.all_members()
    healthy_types = {replica.identity.process for replica in members if _is_healthy(replica)}
    lacking = [replica for replica in members if replica.identity.process not in healthy_types]
    failed = [replica for replica in lacking if replica.down_count or replica.serving_instance]
    return DependencyState(
        name,
        is_healthy=not lacking,
        is_changing=_is_changing(controller),
        failure=strip_log_tail(failed[0].reason or "it gets no requests") if failed else "",
    )


def _is_baking(controller: ServiceController) -> bool:
    deployment = controller.service.desired.running
    return deployment is not None and deployment.stage is DeploymentStage.BAKING


def _is_changing(controller: ServiceController) -> bool:
    service = controller.service

    # A service that waits for the others in its change must not make them wait in turn.
    if service.deployer.is_running:
        return not (_is_baking(controller) or service.rollouts.is_waiting_for_group)

    # One `apply` changes all services at once, and this one may not have had its turn yet.
    return controller.wanted is not None and controller.change is None and controller.failure is None


def _is_healthy(replica: Replica) -> bool:
    return get_display_state(replica) == ReplicaStatus.UP
