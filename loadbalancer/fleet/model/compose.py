"""What only a replica of a Compose service needs: external stops, reused containers and a `healthcheck`."""

from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.fleet.model.instance import Instance, InstancePhase
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_health import get_display_reason
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode


def is_stopped_externally(replica: Replica) -> bool:
    """Whether this is a worker that a user has stopped or replaced with Compose."""
    if not replica.is_compose_worker or any(instance.id for instance in replica.live_instances):
        return False
    return Reason.from_source(get_display_reason(replica) or "").code is ReasonCode.STOPPED_EXTERNALLY


def is_waiting_for_user(replica: Replica) -> bool:
    """Like `is_stopped_externally`, once it is clear that the stop was not part of a restart."""
    return is_stopped_externally(replica) and any(instance.problem for instance in replica.live_instances)


def will_resume(replica: Replica, stopping: Instance) -> bool:
    """Return whether the next instance will reuse the container of a `stopping` one."""
    is_waiting = not any(
        instance.version.shares_replicas_with(stopping.version) for instance in replica.live_instances
    )
    return is_waiting and stopping.phase is InstancePhase.STOPPING and may_resume(replica, stopping, None)


def may_resume(replica: Replica, stopped: Instance, rollback_version: ServiceVersion | None) -> bool:
    """Return whether the container of a stopped instance, with the files in it, may be needed again.

    Args:
        rollback_version: See `ReplicaSet.rollback_version`.
    """
    if not (stopped.is_resumable and replica.should_run):
        return False

    # The replica has another container of that version, or runs this one again.
    shares_replicas = stopped.version.shares_replicas_with
    if any(instance.id and shares_replicas(instance.version) for instance in replica.live_instances):
        return False

    return any(map(shares_replicas, filter(None, (replica.target, replica.version, rollback_version))))


def awaits_healthcheck(replica: Replica) -> bool:
    """Whether the serving instance has yet to pass a `healthcheck`, which its deployment waits for."""
    return replica.serving_instance is not None and replica.serving_instance.must_pass_healthcheck


def get_healthcheck_failure(replica: Replica) -> str:
    """Why the serving instance fails its template's `healthcheck`, or an empty string."""
    return replica.serving_instance.healthcheck_failure if replica.serving_instance is not None else ""
