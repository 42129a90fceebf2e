"""Recognizes a stuck replica: one that passes its heartbeats, but completes no request. No I/O.

Unanswered requests alone prove nothing, because clients also abandon long polls and slow pages, and a hash
key can lead all of those to one healthy replica. They only raise a suspicion, which costs an ejection and
puts the replica on probation until its next conclusive success (`proxy.core.outcomes`).

A restart needs time and proof. On probation, a read that has waited too long is hedged. If another replica
responds first to the very same request, the fault was this replica's. That is certain only for a stateless
read: a replica that lacks a chat room may respond at once where its owner rightly waits.
`routing.work.Stall` collects the evidence.
"""

from collections import deque
from collections.abc import Mapping, Sequence

from loadbalancer.fleet.rules.health.failure_rates import FAILURE_RATE_MARGIN
from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes, count_conclusive
from loadbalancer.routing.upstream import Upstream
from loadbalancer.routing.work import MAX_STALL_KEYS, Stall

UNANSWERED_RATIO = 5
"""A suspect's unanswered requests must exceed the total of the working replicas by this factor."""

MAX_SAMPLES = 16
"""The number of samples over which replicas are compared. Older ones must be dropped, or an outage of all
replicas would hide the one that has not recovered from it.
"""


class StallHistory:
    """The request counts of all replicas, sampled whenever one replica has left more requests unanswered.

    `UnansweredHistory` looks similar, but is for replicas that still serve some pages. It leaves out clients
    that give up within a second, and adds up the other replicas. An ejection needs those clients, who may be
    the only ones, and needs each replica's own counts, or two stuck replicas would hide each other.
    """

    def __init__(self) -> None:
        self._samples: deque[Mapping[Upstream, RequestOutcomes]] = deque(maxlen=MAX_SAMPLES)

    def record_sample(self, upstreams: Sequence[Upstream]) -> list[RequestOutcomes]:
        """Take a sample, and return each upstream's counts since the oldest one."""
        sample = {upstream: count_conclusive(upstream) for upstream in upstreams}
        self._samples.append(sample)

        oldest = self._samples[0]
        return [counts - oldest.get(upstream, RequestOutcomes()) for upstream, counts in sample.items()]

    def clear(self) -> None:
        self._samples.clear()


def seems_stuck(own: RequestOutcomes, keys: int, others: Sequence[RequestOutcomes], eject_after: int) -> bool:
    """Return whether a replica completes no request, whatever its key, while the others complete theirs.

    Args:
        own: The replica's counts from `StallHistory`.
        keys: The number of distinct keys among its unanswered requests.
        others: The counts of the other replicas over the same time.
    """
    if own.successes or own.unanswered < eject_after or keys < min(eject_after, MAX_STALL_KEYS):
        return False

    working = sum((outcomes for outcomes in others if outcomes.successes), RequestOutcomes())
    if working.successes < eject_after:
        return False

    # A second replica may be stuck too. Its requests are left out once the rest have shown that clients stay.
    compared = working if working.successes >= MAX_STALL_KEYS else sum(others, RequestOutcomes())
    if own.unanswered > UNANSWERED_RATIO * compared.unanswered:
        return True

    # On a large site, some clients always give up. Many keys without a success are no coincidence there.
    usual_share = working.unanswered / (working.successes + working.unanswered)
    return keys >= MAX_STALL_KEYS and usual_share < FAILURE_RATE_MARGIN


def seems_stuck_alone(
    own: RequestOutcomes, keys: int, overdue: int, primaries: Sequence[RequestOutcomes], eject_after: int
) -> bool:
    """Like `seems_stuck`, for a primary whose backup has no requests to compare with.

    Args:
        overdue: Its unanswered requests without those of impatient clients, who may leave a healthy replica.
        primaries: The counts of the other primaries over the same time.
    """
    if own.successes or min(own.unanswered, overdue) < eject_after:
        return False

    # A few keys may just be slow. But if no primary serves anything, they are all the clients there are.
    is_outage = not any(outcomes.successes for outcomes in primaries)
    return keys >= (1 if is_outage else min(eject_after, MAX_STALL_KEYS))


def is_proven_stuck(stall: Stall, eject_after: int) -> bool:
    """Return whether other replicas have served enough of the stateless reads that a suspect has not."""
    return stall.rescued_stateless >= eject_after


def count_futile_restarts(restarts: int, working_seconds: float, response_timeout: float) -> int:
    """Return how many restarts in a row have not helped a replica that is stuck again.

    Args:
        restarts: That number before the last restart, plus one.
        working_seconds: The time from the last restart to the replica's last success. A success alone shows
            too little, because a replica may serve a static file before it begins to load a model.
    """
    return 0 if working_seconds >= response_timeout else restarts


def compute_grace(response_timeout: float, futile_restarts: int) -> float:
    """Return the seconds on probation before a restart. Until then, the replica may merely be slow."""
    return response_timeout * 2.0**futile_restarts
