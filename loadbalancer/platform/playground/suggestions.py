"""Says what a learner can click next, and what is left when every replica is broken. No I/O."""

from collections.abc import Mapping, Sequence

from loadbalancer.config.options.requests import RequestOptions
from loadbalancer.platform.playground.faults import Fault
from loadbalancer.routing.policy_table import describe_policy

NO_REPLICA_SUGGESTION = "No replica is left. Click Add replicas, or Reset."


def describe_outage(faults: Mapping[str, Fault], replicas: int) -> str | None:
    """Return a sentence if no replica can serve a request.

    Args:
        faults: The fault of each broken replica, by hostname.
        replicas: The number of all replicas.
    """
    broken = [fault for fault in faults.values() if fault in ("fail", "freeze")]
    if not broken or len(broken) < replicas:
        return None

    subject = "the only replica" if replicas == 1 else f"all {replicas} replicas"
    if "freeze" not in broken:
        return f"You made {subject} fail, so every request fails: no healthy replica is left to take over."
    return f"You broke {subject}, so no request can succeed until one is healed or replaced."


def suggest_click(faults: Mapping[str, Fault], *, is_sending: bool, is_outage: bool) -> str:
    """Return the next step among the replicas.

    Args:
        faults: The faults that Heal can end, by hostname. The latest comes last.
    """
    if not is_sending:
        if faults:
            return "Click Start traffic to see what your fault does to the requests, or Heal to end it."
        return "Click Start traffic, and then break a replica to see where its users go."

    if is_outage:
        return "Click Heal on one replica, and watch the requests succeed there."
    if not faults:
        return "Click Crash, Freeze, Slow or Fail on a replica, and watch its users."

    hostname, fault = list(faults.items())[-1]
    if fault == "slow":
        return f"Choose another policy, and compare the mean latency. Heal makes {hostname} fast again."
    return f"Watch where the requests go, and then click Heal on {hostname}."


def suggest_comparison(options: RequestOptions, runs: Sequence[RequestOptions]) -> str:
    """Return the next step in the experiment. Each comparison changes one setting.

    Args:
        options: The settings in effect.
        runs: The settings of each run that the page shows.
    """
    measured = {_get_routing(run) for run in runs}
    current = _get_routing(options)
    ring = options.ring
    is_bounded = options.load_factor > 0
    uses_ring = describe_policy(options.policy).uses_ring

    # The load bound evens out a skewed ring, so a ring is first measured without it.
    if uses_ring and is_bounded and (options.policy, ring, False) not in measured:
        return "Turn Load bound off, so that the ring alone decides. Then click Send 10,000 requests."

    if runs and current not in measured:
        return "Click Send 10,000 requests, and compare the new bars with the earlier ones."

    other_ring = "default" if ring == "classic" else "classic"
    if not uses_ring:
        change = "choose the policy consistent-hash"
    elif (options.policy, other_ring, is_bounded) not in measured:
        change = f"choose the ring {other_ring}"
    elif (options.policy, ring, True) not in measured:
        change = "turn Load bound on"
    else:
        change = "add a replica"

    if current in measured:
        return f"To compare, {change}, and send again."
    return f"Click Send 10,000 requests. Then {change}, and send again to compare."


def _get_routing(options: RequestOptions) -> tuple[object, ...]:
    return options.policy, options.ring, options.load_factor > 0
