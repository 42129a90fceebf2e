"""Says how sick a replica is, for `status`, the dashboard and the choice of the replicas to remove."""

from collections.abc import Iterable
from enum import StrEnum

from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.rules.failure_rates import RequestOutcomes
from loadbalancer.fleet.rules.unanswered_requests import count_outcomes, has_far_higher_odds
from loadbalancer.routing.snapshot import Snapshot


class ReplicaCondition(StrEnum):
    """What is wrong with a replica, where its state would mislead. The values are public."""

    DOWN = "down"
    """An external server does not pass its heartbeats. Nobody starts it, although it is `starting`."""
    EJECTED = "ejected"
    STUCK = "stuck"
    """The replica is on probation, or leaves far more requests unanswered than the others."""
    UNHEALTHY = "unhealthy"
    """The replica has failed too many heartbeats, but stays in rotation because no other one does better."""


def sample_unanswered(replicas: Iterable[Replica], now: float) -> None:
    """Bring `Instance.unanswered` up to date for all serving instances of a fleet."""
    samples = {
        instance: count_outcomes(instance.upstream) - instance.unanswered.lifetime
        for replica in replicas
        if (instance := replica.serving_instance) is not None and instance.upstream is not None
    }

    total = sum(samples.values(), RequestOutcomes())
    for instance, own in samples.items():
        instance.unanswered.record_sample(own, total - own, now)


def find_condition(replica: Replica) -> ReplicaCondition | None:
    """Return a replica's condition, or None if its state and its load say it all."""
    if not replica.should_run:
        return None

    instance = replica.serving_instance
    if instance is None:
        has_failed = replica.down_count or any(starting.problem for starting in replica.live_instances)
        return ReplicaCondition.DOWN if replica.target.spec.upstream and has_failed else None

    if replica.is_ejected:
        return ReplicaCondition.EJECTED
    if not replica.is_in_rotation:
        return None
    if instance.outage and instance.problem:
        return ReplicaCondition.UNHEALTHY
    return ReplicaCondition.STUCK if instance.is_stuck else None


def explain_avoidance(replica: Replica, snapshot: Snapshot) -> str | None:
    """Return the value of the `PenaltyCause` for which a replica in rotation gets fewer requests, or None."""
    if replica.upstream is None or not replica.is_in_rotation:
        return None

    cause = snapshot.explain_avoidance(replica.upstream)
    return cause.value if cause else None


def rank_for_removal(replica: Replica) -> tuple[bool, ...]:
    """Return a sort key with which the sickest replicas come first."""
    instance = replica.serving_instance
    if instance is None or instance.upstream is None:
        return ()

    # Routing avoids a sick replica, so a verdict may take minutes. One replica has to go anyway, and a
    # suspicion is a better guide than the age.
    history = instance.unanswered
    is_suspect = (
        has_far_higher_odds(history.own, history.others) or instance.upstream.consecutive_failures > 1
    )

    return replica.is_in_rotation, find_condition(replica) is None, not is_suspect
