"""Applies what is known about an instance at the moment when it enters the rotation.

That is the load in its first heartbeat and, for an external server, the server's history. Each version has
instances of its own, and a changed `upstream` list may pass a server to another replica. The server itself is
still the same, so its new instance continues where the earlier one has left off.

The server keeps its reported load, its penalty, its probation and its progress in `slow-start`, also in a
rollback. Its ejection ends when it would have without the change of the list, and the next one still lasts
longer. Only the counts of its recent requests start over. The counts that `status` shows belong to the
replica's name, which is a position in the list. For a minute, they therefore include the requests of the URL
that had this position before.
"""

from loadbalancer.fleet.health.load_reports import describe_load
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.instance_health import ServerHistory
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_load import ReportedLoad
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.routing.upstream import Upstream


def apply_known_state(replica_set: ReplicaSet, replica: Replica, instance: Instance, now: float) -> None:
    """Call this with the write lock, after the promotion of `instance` and before the next snapshot."""
    if (upstream := instance.upstream) is None:
        return

    predecessor = _find_predecessor(replica_set, upstream, now)
    history = None if predecessor is None else _take_over(instance, upstream, *predecessor, now)

    load = instance.health.load
    if load is not ReportedLoad.NORMAL:
        upstream.share = min(upstream.share, load.share)
        replica.report_load(load, describe_load(load))

    if history is not None and (ejection := history.ejections.current) is not None:
        replica.eject(ejection.reason, keeps_clients=ejection.keeps_clients, is_trial=ejection.plan.is_trial)


def _find_predecessor(
    replica_set: ReplicaSet, upstream: Upstream, now: float
) -> tuple[Instance, Upstream] | None:
    """Return the instance that knows the most about the external server of `upstream`, if there is one."""
    if upstream.origin is None:
        return None

    candidates = [
        (instance, other)
        for instance in replica_set.list_instances()
        if (other := instance.upstream) is not None and not instance.failure
        if other is not upstream and other.is_same_server(upstream)
    ]

    # While the list changes its length, several replicas stand for one server. Only one gets the requests.
    def rank(candidate: tuple[Instance, Upstream]) -> tuple[bool, bool, float]:
        instance, other = candidate
        is_ejected = instance.health.ejections is not None and instance.health.ejections.is_ejected(now)
        return is_ejected, other in replica_set.publisher.snapshot.upstreams, instance.serving_since

    return max(candidates, key=rank, default=None)


def _take_over(
    instance: Instance, upstream: Upstream, predecessor: Instance, previous: Upstream, now: float
) -> ServerHistory | None:
    """Pass the state of an external server on to its new instance. Return the part for its monitor."""
    known = predecessor.health
    if known.load_reported_at > instance.health.load_reported_at:
        instance.health.record_load(known.load, known.load_reported_at)

    instance.health.inherit_failures(predecessor.list_failed_attempts())
    upstream.inherit_failures(previous)
    upstream.share = known.slow_start_factor
    if known.ejections is None:
        return None

    ejections = known.ejections.hand_over(previous.conclusive_successes, upstream.conclusive_successes, now)
    history = ServerHistory(ejections, known.slow_start_factor, previous.is_on_probation)
    instance.health.inherit(history)
    return history
