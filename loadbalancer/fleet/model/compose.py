"""What only a replica of a Compose service needs: external stops and a `healthcheck`."""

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


def awaits_healthcheck(replica: Replica) -> bool:
    """Whether the serving instance has yet to pass a `healthcheck`, which its deployment waits for."""
    return replica.serving_instance is not None and replica.serving_instance.must_pass_healthcheck


def get_healthcheck_failure(replica: Replica) -> str:
    """Why the serving instance fails its template's `healthcheck`, or an empty string."""
    return replica.serving_instance.healthcheck_failure if replica.serving_instance is not None else ""
