"""Finds the external servers that a change of the `upstream` list does not wait for. No I/O.

A server that both lists name says nothing about the change. If it is down, its replica passes to the other
version without a heartbeat, and enters the rotation when the server returns.
"""

from loadbalancer.config.service_spec import ServiceVersion, get_spec
from loadbalancer.fleet.model.instance import InstancePhase
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_health import count_missed_heartbeats
from loadbalancer.fleet.model.replica_load import ReportedLoad
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.platform.state.shared_replicas import restarts_replicas


def list_exempt_replicas(
    replica_set: ReplicaSet, source: ServiceVersion | None, target: ServiceVersion | None
) -> list[Replica]:
    """Return the replicas whose server in `target` is down, and is also a server of `source`."""
    old, new = get_spec(source), get_spec(target)
    kept = set(old.upstream) & set(new.upstream)
    if not kept or old.upstream == new.upstream:
        return []

    # With another heartbeat path, CA or API key, the change itself may be why a server fails.
    if restarts_replicas(old.model_copy(update={"upstream": new.upstream}), new):
        return []

    # A list without any working server must not take the place of another.
    down = kept - _list_healthy_urls(replica_set)
    if down.issuperset(new.upstream):
        return []

    origins = {replica: new.get_origin(replica.number) for replica in replica_set.members()}
    return [replica for replica, origin in origins.items() if origin is not None and origin.url in down]


def _list_healthy_urls(replica_set: ReplicaSet) -> set[str]:
    """Return the URLs whose servers pass the heartbeats of any replica, in either version."""
    max_fail_count = replica_set.options.timing.max_fail_count

    urls = set()
    for replica in replica_set.members():
        is_passing = (
            replica.load is not ReportedLoad.UNREADY and count_missed_heartbeats(replica) < max_fail_count
        )
        for instance in replica.instances:
            is_serving = instance.phase is InstancePhase.SERVING and is_passing
            if instance.origin is not None and (is_serving or instance.phase is InstancePhase.READY):
                urls.add(instance.origin.url)
    return urls
