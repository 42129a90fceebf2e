"""Warns of unanswered requests for which no single replica is to blame. No I/O."""

from collections.abc import Sequence

from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.rules.health.request_outcomes import Rate
from loadbalancer.platform.status.problems import MAX_LISTED_REPLICAS
from loadbalancer.platform.status.summary import Severity, StatusProblem

MIN_UNANSWERED_COUNT, MIN_UNANSWERED_RATE = 10, 0.1
"""The unanswered requests of a whole service are reported at this count and fraction."""


def find_unanswered_warning(service: str, members: Sequence[Replica]) -> StatusProblem | None:
    """Return a warning if the service as a whole keeps leaving requests unanswered.

    Replicas that are all stuck on some pages look just like healthy ones whose clients abandon long polls, so
    the service does not count as impaired.
    """
    histories = {
        replica.hostname: instance.health.unanswered
        for replica in members
        if (instance := replica.serving_instance) is not None and instance.health.unanswered.is_persistent
    }

    # Each history also counts the other replicas, so the longest one has the best figures for the service.
    totals = ((history.own + history.others).overdue_rate for history in histories.values())
    total = max(totals, key=lambda rate: rate.total, default=Rate(0, 0))
    if total.part < MIN_UNANSWERED_COUNT or total.fraction < MIN_UNANSWERED_RATE:
        return None

    trouble = f"{total} recently went unanswered; {_join_names(list(histories))} may be stuck on some pages"
    hint = "unless these are long polls, look for a slow dependency or an exhausted connection pool"
    return StatusProblem(Severity.WARN, "requests go unanswered", trouble, hint, services=(service,))


def _join_names(names: Sequence[str]) -> str:
    more = len(names) - MAX_LISTED_REPLICAS
    return ", ".join(names[:MAX_LISTED_REPLICAS]) + (f" and {more} more" if more > 0 else "")
