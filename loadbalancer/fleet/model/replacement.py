"""Temporary replacements, which instances may overlap or start again, and what is left of replaced ones."""

from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.fleet.model.instance import Instance, InstancePhase
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.update_order import UpdateOrders, list_writable_volumes


def has_temporary_replacement(replica: Replica) -> bool:
    """Whether a second instance of the same version was started because the first is or was busy or
    unreachable.
    """
    return sum(instance.revision == replica.revision for instance in replica.live_instances) > 1


def is_replacement_taken(replica: Replica) -> bool:
    """Whether a temporary replacement has yet to complete a request, and already has some to come."""
    if replica.upstream is None or replica.upstream.successes or not has_temporary_replacement(replica):
        return False

    # The busy instance hands over its reads at its next missed heartbeat. What it holds after that, such as a
    # write, never moves.
    upstreams = [instance.upstream for instance in replica.live_instances if instance.upstream]
    return replica.upstream.in_flight > 0 or any(upstream.work.keeps_reads for upstream in upstreams)


def may_overlap(replica: Replica, lost: Instance, orders: UpdateOrders, *, inherits_volumes: bool) -> bool:
    """Whether the revision of a replica's `lost` instance may start again beside the successor.

    Args:
        inherits_volumes: Whether a new instance would take over the replica's anonymous volumes.
    """
    if orders.stops_first(replica):
        return False
    if lost.is_resumable:
        return not lost.version.shares_replicas_with(replica.target)  # Both would need the same container.

    # A container that starts beside another gets new anonymous volumes, unless it inherits them. It would
    # then serve without the data of the lost instance, and the replica would forget that data.
    return inherits_volumes or not lost.anonymous_volumes


def will_resume(replica: Replica, stopping: Instance) -> bool:
    """Return whether the next instance waits for the container of a `stopping` one."""
    if stopping.is_hung and not stopping.restarts_in_place:
        return False  # It may use up its stop timeout, and has nothing that is worth the wait.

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

    # The replica runs this container again, or another one of that version has taken its place.
    shares_replicas = stopped.version.shares_replicas_with
    for instance in replica.live_instances:
        if shares_replicas(instance.version) and (instance.id == stopped.id or instance.has_served):
            return False

    return any(map(shares_replicas, filter(None, (replica.target, replica.version, rollback_version))))


def has_volume(instance: Instance) -> bool:
    """Whether an instance on another node would lack this one's data, or would write to it too."""
    is_pinned = instance.handle is not None and instance.handle.has_local_data
    return is_pinned or bool(instance.anonymous_volumes or list_writable_volumes(instance.version.spec))


def is_draining(replica: Replica) -> bool:
    """Whether a previous instance is still draining or stopping, after its skew window.

    A hung instance does not count. It has no requests left, and the deployment that repairs it must not
    wait for its stop timeout.
    """
    return any(
        instance.phase is InstancePhase.STOPPING
        and not (instance.problem or instance.is_lingering or instance.is_hung)
        for instance in replica.instances
    )


def is_lingering(replica: Replica) -> bool:
    """Whether a previous instance is waiting for the end of its skew window before it stops."""
    return any(
        instance.is_lingering and instance.phase is InstancePhase.STOPPING for instance in replica.instances
    )


def find_stop_problem(replica: Replica) -> str:
    """Why one of the instances cannot be stopped, or an empty string if there is no such problem."""
    return next(
        (
            instance.problem
            for instance in replica.instances
            if instance.problem and instance.phase is InstancePhase.STOPPING
        ),
        "",
    )
