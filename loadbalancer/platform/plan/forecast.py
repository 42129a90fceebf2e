"""Says what a command will do to the replicas, and what visitors will notice of that. No I/O.

Unlike a finding, a forecast also describes the expected outcome. The dashboard's dialogs show it. No sentence
begins with a hostname, because they capitalize the first word.
"""

from collections.abc import Collection

from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_set import ReplicaSet

_REQUESTS_WAIT = "requests wait until it is ready, and get 503 if that takes longer than `wake-timeout`"


def forecast_restart(replica_set: ReplicaSet, replica: Replica, *, is_in_place: bool) -> list[str]:
    """Describe the restart of a web replica or a worker.

    Args:
        is_in_place: Whether its container stops and starts again.
    """
    name = f"the {'worker' if replica.is_worker else 'replica'} {replica.hostname}"
    if not (is_in_place or replica_set.get_update_orders().stops_first(replica)):
        return [f"{name} keeps running until a new one of the same version is ready to take over"]

    stop = f"{name} stops before it starts again"
    if replica.is_worker:
        return [stop]
    if any(other.is_in_rotation for other in replica_set.replicas if other is not replica):
        return [stop, "the other replicas get its requests meanwhile"]
    return [stop, f"no other replica is in rotation, so {_REQUESTS_WAIT}"]


def forecast_removal(replica_set: ReplicaSet, hostnames: Collection[str]) -> list[str]:
    """Describe the removal of web replicas or of workers."""
    leaving = [replica for replica in replica_set.all_members() if replica.hostname in hostnames]
    if not leaving:
        return []

    names = ", ".join(replica.hostname for replica in leaving)
    if leaving[0].is_worker:
        return [f"this asks {names} to stop, which leaves time to finish a job"]

    remaining = [replica for replica in replica_set.members() if replica not in leaving]
    if any(replica.is_in_rotation for replica in remaining):
        effect = "new requests go to the remaining replicas"
    elif remaining:
        effect = "none of the remaining replicas is in rotation, so new requests may fail"
    elif replica_set.options.scaling is not None:
        effect = "no replica remains, so the next request waits for a new one to start"
    else:
        effect = "no replica remains, so visitors get 503 until you add one"
    return [f"this stops {names} after any open requests", effect]


def forecast_switch(replica_set: ReplicaSet, target: ServiceVersion | None) -> list[str]:
    """Describe the gap that visitors will notice when a service gets the version `target`, if any."""
    # During a deployment, a replica may be ahead of the service's current version.
    if target is None or all(
        replica.target.shares_replicas_with(target) for replica in replica_set.members()
    ):
        return []
    if replica_set.size == 1 and replica_set.stops_web_first(target.spec):
        return [f"the only replica stops before its successor starts, so {_REQUESTS_WAIT}"]
    return []
