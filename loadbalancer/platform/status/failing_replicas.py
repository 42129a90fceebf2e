"""Warns of replicas that fail most of their requests, but stay in rotation. No I/O."""

from collections.abc import Sequence

from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.rules.health.outlier_detection import (
    FAILING_RATE,
    MIN_FAILING_REQUESTS,
    OutlierDetector,
)
from loadbalancer.platform.status.problems import MAX_LISTED_REPLICAS
from loadbalancer.platform.status.summary import Severity, StatusProblem


def find_failing_warning(
    service: str, members: Sequence[Replica], outliers: OutlierDetector
) -> StatusProblem | None:
    """Return a warning if a replica in rotation fails most of its requests while another one serves them.

    At most half of the replicas are ejected, so a further one that fails stays `up`. The service's diagnosis
    names only one replica, and retries may hide the failures from it.
    """
    outcomes = {
        replica.hostname: outliers.recent_outcomes(replica.upstream)
        for replica in members
        if replica.is_in_rotation and replica.upstream is not None
    }
    failing = [
        f"{hostname} has recently failed {counts}"
        for hostname, counts in outcomes.items()
        if counts.total >= MIN_FAILING_REQUESTS and counts.failure_rate >= FAILING_RATE
    ]

    # If none works, no replica is to blame, and the diagnosis reports the failed requests.
    has_working = any(counts.total and counts.failure_rate < FAILING_RATE for counts in outcomes.values())
    if not (failing and has_working):
        return None

    trouble = "; ".join(failing[:MAX_LISTED_REPLICAS])
    if (more := len(failing) - MAX_LISTED_REPLICAS) > 0:
        trouble += f"; {more} more fail too"

    hint = "read its log, and repair or remove it"
    return StatusProblem(
        Severity.WARN, "a failing replica still gets requests", trouble, hint, services=(service,)
    )
