"""Recognizes a stuck replica: one that passes its heartbeats, but completes no request. No I/O.

Unanswered requests alone prove nothing, because clients also abandon long polls and slow pages, and a hash
key can lead all of those to one healthy replica. They only raise a suspicion, which costs an ejection and
puts the replica on probation until its next success.

A restart needs proof. On probation, a retryable request that has waited too long is moved to another replica.
If that one responds promptly to the very same request, the fault was the replica's. That is certain only
for a stateless read: a replica that lacks a chat room may respond at once where its owner rightly waits, and
a repeated write may find its work done. `routing.work.Stall` collects the evidence.
"""

from collections import deque
from collections.abc import Mapping, Sequence

from loadbalancer.fleet.rules.failure_rates import FAILURE_RATE_MARGIN, RequestOutcomes
from loadbalancer.routing.upstream import Upstream
from loadbalancer.routing.work import MAX_STALL_KEYS, Stall

UNANSWERED_RATIO = 5
"""A suspect's unanswered requests must exceed the total of the other replicas by this factor."""

MAX_SAMPLES = 16
"""The number of samples over which replicas are compared. Older ones must be dropped, or an outage of all
replicas would hide the one that has not recovered from it.
"""

PROOFS_BEFORE_RESTART = 2
"""A replica is restarted once it has been proven stuck this many times, with an ejection in between."""

TIMEOUT_TRIAL_FACTOR = 3
"""This many probation timeouts must pass before the timeout doubles, so that moved requests can finish."""


class StallHistory:
    """The request counts of all replicas, sampled whenever one replica has left more requests unanswered.

    In these counts, a failure is an unanswered request.
    """

    def __init__(self) -> None:
        self._samples: deque[Mapping[Upstream, RequestOutcomes]] = deque(maxlen=MAX_SAMPLES)

    def record_sample(self, upstreams: Sequence[Upstream]) -> list[RequestOutcomes]:
        """Take a sample, and return each upstream's counts since the oldest one."""
        sample = {upstream: count_unanswered(upstream) for upstream in upstreams}
        self._samples.append(sample)

        oldest = self._samples[0]
        return [counts - oldest.get(upstream, RequestOutcomes()) for upstream, counts in sample.items()]

    def clear(self) -> None:
        self._samples.clear()


def count_unanswered(upstream: Upstream) -> RequestOutcomes:
    """Return the numbers of an upstream's successful and unanswered requests."""
    return RequestOutcomes(upstream.successes, upstream.work.stall.unanswered)


def seems_stuck(own: RequestOutcomes, keys: int, others: Sequence[RequestOutcomes], eject_after: int) -> bool:
    """Return whether a replica completes no request, whatever its key, while the others complete theirs.

    Args:
        own: The replica's counts from `StallHistory`.
        keys: The number of distinct keys among its unanswered requests.
        others: The counts of the other replicas over the same time.
    """
    if own.successes or own.failures < eject_after or keys < min(eject_after, MAX_STALL_KEYS):
        return False

    working = sum((outcomes for outcomes in others if outcomes.successes), RequestOutcomes())
    if working.successes < eject_after:
        return False

    if own.failures > UNANSWERED_RATIO * sum(outcomes.failures for outcomes in others):
        return True

    # On a large site, some clients always give up, and a second replica may be stuck too. Many keys without a
    # single success are no coincidence there.
    return keys >= MAX_STALL_KEYS and working.failure_rate < FAILURE_RATE_MARGIN


def is_proven_stuck(stall: Stall, eject_after: int) -> bool:
    """Return whether other replicas have promptly served enough of the requests that a suspect has not."""
    return len(stall.rescued_keys) >= min(eject_after, MAX_STALL_KEYS)


def should_restart(stall: Stall, proofs: int, eject_after: int) -> bool:
    """Return whether to restart a replica that has been proven stuck `proofs` times."""
    return proofs >= PROOFS_BEFORE_RESTART and stall.rescued_stateless >= eject_after


def should_double_timeout(stall: Stall, age: float, eject_after: int) -> bool:
    """Return whether a probation timeout that was set `age` seconds ago is too short, because most moved
    requests fare no better elsewhere.

    A healthy replica of a slow application would otherwise never finish the request that ends its probation.
    """
    is_tried = age >= TIMEOUT_TRIAL_FACTOR * stall.timeout and stall.moved >= eject_after
    return is_tried and 2 * stall.rescued < stall.moved
