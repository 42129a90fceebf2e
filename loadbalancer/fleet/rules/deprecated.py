"""Released rules that the fleet no longer applies. `renamed.toml` directs their old names here."""

from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes
from loadbalancer.routing.upstream import Upstream
from loadbalancer.routing.work import Stall

__all__ = ["count_outcomes", "count_unanswered", "should_double_timeout", "should_restart"]

PROOFS_BEFORE_RESTART = 2
TIMEOUT_TRIAL_FACTOR = 3


def count_unanswered(upstream: Upstream) -> RequestOutcomes:
    count = upstream.work.stall.unanswered
    return RequestOutcomes(upstream.successes, count, unanswered=count)


def count_outcomes(upstream: Upstream) -> RequestOutcomes:
    count = upstream.work.stall.overdue
    return RequestOutcomes(upstream.successes, count, overdue=count)


def should_restart(stall: Stall, proofs: int, eject_after: int) -> bool:
    """Return whether to restart a replica that has been proven stuck `proofs` times."""
    return proofs >= PROOFS_BEFORE_RESTART and stall.rescued_stateless >= eject_after


def should_double_timeout(stall: Stall, age: float, eject_after: int) -> bool:
    """Return whether a probation timeout that was set `age` seconds ago is too short."""
    is_tried = age >= TIMEOUT_TRIAL_FACTOR * stall.timeout and stall.moved >= eject_after
    return is_tried and 2 * stall.rescued < stall.moved
