"""Finds the external servers whose trouble is not the fault of a change of the `upstream` list. No I/O.

If a server that both lists name is down, its replica passes to the other version without a heartbeat, and
enters the rotation when the server returns. If it was failing requests before the change, the verdict ignores
its requests in both versions.
"""

from collections.abc import Collection, Iterable

from loadbalancer.config.service_spec import ServiceVersion, get_spec
from loadbalancer.fleet.model.external import list_kept_urls
from loadbalancer.fleet.model.instance import InstancePhase
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_health import count_missed_heartbeats, is_stuck
from loadbalancer.fleet.model.replica_load import ReportedLoad
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.rules.health.outlier_detection import is_outlier
from loadbalancer.platform.state.shared_replicas import restarts_replicas


def list_replicas_with_down_server(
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


def list_failing_urls(replica_set: ReplicaSet, old: ServiceVersion | None, new: ServiceVersion) -> set[str]:
    """Return the URLs in both lists whose servers are failing requests, which therefore must not decide the
    deployment. Call this when it begins.
    """
    kept = list_kept_urls(get_spec(old), new.spec)
    if not kept:
        return set()

    failing = {
        _get_url(replica) for replica in replica_set.members() if _fails_requests(replica_set, replica)
    }

    # If the new list has no other server, the verdict would be left without any evidence.
    return set() if failing.issuperset(new.spec.upstream) else kept & failing


def omit_servers(replicas: Iterable[Replica], urls: Collection[str]) -> list[Replica]:
    """Return the replicas that do not stand for one of the servers with these `urls`."""
    return [replica for replica in replicas if not urls or _get_url(replica) not in urls]


def find_unusable_server(
    replica_set: ReplicaSet, old: ServiceVersion | None, new: ServiceVersion
) -> tuple[str, str] | None:
    """Return a replica's name and a reason, if a list that may serve nothing would replace a working one.

    A server that is ejected or draining passes its heartbeats, and gets no requests while another one serves.
    Nothing would therefore fail until the last working server is gone. On a quiet site, the same holds for a
    server that has had no success since its ejection ended. `server_recheck` decides about the refusal.
    """
    urls = set(new.spec.upstream)
    if not urls or urls != list_kept_urls(get_spec(old), new.spec):
        return None

    members = replica_set.members()
    suspects = {_get_url(replica) for replica in members if awaits_recovery(replica)} & urls
    working = {_get_url(replica) for replica in members if replica.is_in_rotation} - suspects
    if not working or working & urls:
        return None

    for replica in members:
        is_draining = replica.load is ReportedLoad.DRAINING
        if (url := _get_url(replica)) in urls and (is_draining or url in suspects):
            return replica.hostname, (
                f"{url} {'is draining' if is_draining else 'is ejected'}, and no other server of the new "
                "list takes requests; list one that does, or repair this one and try again"
            )
    return None


def awaits_recovery(replica: Replica) -> bool:
    """Return whether a replica is ejected, or has had no success since its last ejection."""
    instance = replica.serving_instance
    if instance is None or instance.upstream is None:
        return False

    ejections, successes = instance.health.ejections, instance.upstream.conclusive_successes
    return replica.is_ejected or (ejections is not None and ejections.is_half_open(successes))


def _get_url(replica: Replica) -> str:
    upstream = replica.upstream
    return upstream.origin.url if upstream is not None and upstream.origin is not None else ""


def _fails_requests(replica_set: ReplicaSet, replica: Replica) -> bool:
    """Return whether a replica is ejected, has had no success since, or does far worse than the others."""
    instance = replica.serving_instance
    if instance is None or instance.upstream is None:
        return False
    return awaits_recovery(replica) or is_stuck(instance) or is_outlier(*replica_set.recent_outcomes(replica))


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
