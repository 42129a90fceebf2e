"""Reports the present: the requests that wait, the replicas that are avoided, and what the load balancer
itself is waiting for. All of it is read from the pool and from the policy in effect.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from loadbalancer.fleet.model.instance import InstancePhase
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_health import explain_avoidance
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.platform.playground.story import Step
from loadbalancer.routing.keys import RequestIdKey
from loadbalancer.routing.routing_file import RoutingFileError
from loadbalancer.routing.snapshot import Snapshot


@dataclass(frozen=True, slots=True)
class Lane:
    """The load of one replica.

    Args:
        waiting: The requests in flight, including those on an instance that has been replaced.
        avoided: Why requests that the replica could take go to others, or None if they do not.
    """

    waiting: int
    avoided: str | None


def describe_lanes(replica_set: ReplicaSet, users: Sequence[str]) -> dict[str, Lane]:
    """Return each replica's lane, by hostname. `users` are the keys that the traffic repeats."""
    snapshot = replica_set.publisher.snapshot
    skipped = _find_skipped_owners(snapshot, users)

    lanes = {}
    for replica in replica_set.replicas:
        waiting = sum(instance.upstream.in_flight for instance in replica.instances if instance.upstream)
        avoided = explain_avoidance(replica, snapshot)

        # Users on a ring may stay with a replica despite its penalty, and may leave one that has none.
        if skipped is not None:
            avoided = (avoided or "load_bound") if replica.number in skipped else None
        lanes[replica.hostname] = Lane(waiting, avoided)
    return lanes


def _find_skipped_owners(snapshot: Snapshot, users: Sequence[str]) -> set[int] | None:
    """Return the numbers of the replicas whose own users the policy would now send elsewhere, or None if no
    user has an owner.
    """
    ring = snapshot.ring
    if ring is None or not ring.numbers or not users:
        return None

    skipped = set()
    for user in users:
        # The request of that user reports a mistake in a ring file.
        with suppress(RoutingFileError):
            owner, picked = ring.owner(user), snapshot.policy.pick(RequestIdKey(user))
            if picked is not None and picked.number != owner:
                skipped.add(owner)
    return skipped


def describe_waits(replica_set: ReplicaSet, ejections: Mapping[Replica, Step], now: float) -> list[str]:
    """Return a sentence for each thing that the load balancer waits for. Replicas may share a sentence."""
    subjects: dict[str, list[str]] = {}
    for replica in replica_set.members():
        for subject, predicate in _list_waits(replica, replica_set.options.timing.response, now):
            subjects.setdefault(predicate, []).append(subject)

    waits = [f"Waiting for {', '.join(names)} {predicate}." for predicate, names in subjects.items()]

    snapshot = replica_set.publisher.snapshot
    for replica, step in ejections.items():
        if replica.is_ejected and replica.is_member:
            effect = "Until then, it gets no requests."
            if any(upstream.number == replica.number for upstream in snapshot.upstreams):
                effect = "It gets requests anyway, because no other replica is in rotation."
            waits.append(
                f"Waiting for the ejection of {replica.hostname} to end ({now - step.at:.0f} s so far). "
                + effect
            )

    if (seconds := snapshot.paused_until - now) > 0 and math.isfinite(seconds):
        waits.append(f"Waiting for the pause to end in {math.ceil(seconds)} s.")
    return waits


def _list_waits(replica: Replica, response_timeout: float, now: float) -> Iterator[tuple[str, str]]:
    name = replica.hostname

    if replica.is_recovering and not replica.live_instances and replica.next_start_at > now:
        yield f"{name} ({math.ceil(replica.next_start_at - now)} s left)", "to end its restart backoff"

    for instance in replica.live_instances:
        if not instance.health.missed_heartbeats:
            continue

        subject = f"{name} ({now - instance.health.probe_history.first_missed_at:.0f} s so far)"
        long_request = f"to respond, for up to {response_timeout:g} s, in case a request is just long"

        if instance.health.outage and instance.problem:
            yield subject, "to respond. All replicas miss their heartbeats, so only one is replaced for now"
        elif instance.problem:
            yield subject, f"to respond: {instance.problem}"
        elif instance.is_busy and instance.phase is InstancePhase.SIDELINED:
            yield f"the old {subject}", long_request
        elif instance.is_busy and any(other.is_booting for other in replica.live_instances):
            yield subject, f"{long_request}. A replacement is starting"
        elif instance.is_busy:
            yield subject, f"{long_request}. No replacement has started so far"
