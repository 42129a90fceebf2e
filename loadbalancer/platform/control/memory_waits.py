"""Finds the work for which a memory restart waits, and plans how it then stops an instance."""

from loadbalancer.config.container_template import COMPOSE_STOP_TIMEOUT_SECONDS
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.unattended_restart import UnattendedRestart
from loadbalancer.platform.service.core import Service

WORKER_STOP_SECONDS = 900.0
"""How long a worker may take to finish its job, unless the user has set `stop-timeout`."""

LONG_REQUEST_SECONDS = 1.0
"""A request that has been in flight for this long may not end within `drain-timeout`."""

QUIET_SECONDS = 3.0
"""How long the only replica must have had no long request before it stops. A client often sends one long
request after another, and the next one does not count as long at first.
"""


def plan_restart(service: Service, replica: Replica, instance: Instance) -> UnattendedRestart:
    """Return how the serving instance of a replica is to stop."""
    if replica.is_worker:
        return UnattendedRestart(0.0 if has_stop_timeout(service, instance) else WORKER_STOP_SECONDS)

    orders = service.pool.replica_set.get_update_orders()
    stops_first = instance.restarts_in_place or orders.stops_first(replica)
    others_serve = any(
        other.is_in_rotation for other in service.pool.replica_set.replicas if other is not replica
    )
    return UnattendedRestart(stops_first=stops_first, causes_downtime=stops_first and not others_serve)


def has_stop_timeout(service: Service, instance: Instance) -> bool:
    """Return whether the user has set `stop-timeout` for a worker, or for its service."""
    timeout = instance.worker_spec.stop_timeout if instance.worker_spec else None
    if timeout is None:
        timeout = service.effective_config.operation.stop_timeout

    # `up` passes Compose's default on as if it had been set. A container has the key only if it has been.
    template = instance.version.spec.container_template
    if template is not None and timeout == COMPOSE_STOP_TIMEOUT_SECONDS:
        return template.build_request().get("StopTimeout") is not None
    return timeout is not None


def runs_command(service: Service, instance: Instance) -> bool:
    """Return whether a command of `exec` is running in the instance."""
    return any(job.runs_in is instance for job in service.jobs.list_instances())


def has_long_request(service: Service, instance: Instance, now: float) -> bool:
    """Return whether a long request is in flight. One that has outlasted `response-timeout` is a stream."""
    if instance.upstream is None:
        return False

    work, limit = instance.upstream.work, service.pool.replica_set.options.timing.response
    own = [sent_at for request, sent_at in work.held.items() if request.is_work]
    return any(LONG_REQUEST_SECONDS <= now - sent_at < limit for sent_at in (*own, *work.reported.values()))
