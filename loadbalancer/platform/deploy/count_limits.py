"""Keeps a change that lowers `replicas` from giving its version to more replicas than that. No I/O.

The new version may be one that must not run twice, so a lower count cannot wait for the deployment to
succeed, as a higher one does. The surplus replicas leave once that version has passed its page check, and
return if the deployment fails later. Only a single `stop-first` replica needs them to leave before it starts.

A version that cannot start therefore deletes no container. After a later failure, the surplus replicas return
only once the deployment has ended, when no instance of its version is left.
"""

from collections import Counter
from collections.abc import Mapping, Sequence

from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.model.options import PoolOptions
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_health import sort_for_keeping
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.platform.state.desired import DesiredService


def find_web_limit(
    desired: DesiredService, old: ServiceSpec, new: ServiceSpec, options: PoolOptions
) -> int | None:
    """Return the web replica count of a deployment with `options`, or None unless it lowers that count."""
    if old.upstream or new.upstream or not new.has_web:
        return None

    # As after the deployment, a count from `scale`, `/add` or autoscaling stays unless a key lowers it.
    count = len(desired.members) + len(desired.surplus_members)
    if options.scaling is not None or options.size == desired.applied_replicas:
        return options.capacity if count > options.capacity else None
    if options.size >= max(desired.applied_replicas, count):
        return None

    # Static files take over only at the end, and the site must be served until then.
    return max(options.size, 1) if new.static else options.size


def find_worker_limits(desired: DesiredService, old: ServiceSpec, new: ServiceSpec) -> dict[str, int]:
    """Return the count of each process type that the configured spec `new` lowers."""
    before = {process.name: process.replicas for process in old.processes} | desired.worker_counts
    after = desired.apply_worker_counts(new).worker_counts
    return {name: count for name, count in after.items() if count < before.get(name, 0)}


def raise_to_running_workers(limits: Mapping[str, int], replica_set: ReplicaSet) -> dict[str, int]:
    """Return the limits raised to the number of workers that run, so that none is stopped or added."""
    running = Counter(
        worker.identity.process
        for worker in replica_set.workers
        if worker.is_member and (worker.live_instances or worker.is_finishing_job)
    )
    return {name: max(limit, running[name]) for name, limit in limits.items()}


class SurplusChooser:
    """Chooses the web replicas that a deployment of `version` removes.

    The choice is remembered, because it depends on health. Otherwise, a replica that stops or fails for the
    new version would become the surplus, and that version would reach one replica after another.
    """

    def __init__(self, version: int) -> None:
        self._version = version
        self._remaining: set[Replica] = set()

    def choose(self, members: Sequence[Replica], limit: int) -> list[Replica]:
        # After a restart of the load balancer, only the targets show the earlier choice.
        ordered = sorted(
            sort_for_keeping(members),
            key=lambda replica: (replica not in self._remaining, replica.target.number != self._version),
        )
        self._remaining = set(ordered[:limit])
        return ordered[limit:]


def must_wait_for_surplus(replica: Replica, replica_set: ReplicaSet, limit: int | None) -> bool:
    """Return whether a replica must not start the new version yet, because of the others of its type."""
    process = replica.identity.process
    replicas = [other for other in replica_set.all_replicas if other.identity.process == process]
    if limit is not None and sum(other.should_run for other in replicas) > limit:
        return True

    # This needs no limit, because a `scale` just before the deployment leaves draining replicas too.
    if not any(other.instances and not other.should_run for other in replicas):
        return False
    orders = replica_set.get_update_orders()
    return orders.is_single(replica) and orders.stops_first(replica)
