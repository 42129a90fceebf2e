"""Steers requests away from a replica that does badly. Every policy that looks at the load asks here.

Requests in flight are a misleading measure of load, because a replica that fails at once always looks idle.
So a request that has ended badly still counts for a while, and a replica that fails everything comes
last. This needs no verdict: a replica is only compared with the others, and still serves if none does better.

A rate-limited client or a broken page causes failures on all replicas. The *baseline* is the longest run of
failures from which every working replica has lately recovered, and only failures beyond it count.
"""

from collections.abc import Callable, Collection, Sequence
from operator import attrgetter
from typing import Final

from loadbalancer.routing.penalty import Penalty
from loadbalancer.routing.upstream import Upstream

MAX_PENALTY: Final = 8
"""At most this many requests count. After an outage, the first replica to recover would else be flooded."""

FAILING_STREAK: Final = 5
"""A replica is failing once it has had this many failures beyond the baseline, without a success."""

TRIAL_INTERVAL_SECONDS: Final = 2.0
"""How long a failing replica comes last. It may then get a request, which shows whether it has recovered."""

MAX_BASELINE: Final = 32
"""The highest baseline. Without a limit, a shared outage would turn steering off until it is forgotten."""

BASELINE_SAMPLE: Final = 8
"""The baseline comes from this many replicas, so that its cost does not grow with the fleet."""

Choose = Callable[[str, Collection[Upstream]], Upstream | None]
"""A policy's own choice, with the arguments of `Policy.pick`."""


class Steering:
    """The loads of one policy's upstreams, with their penalties."""

    __slots__ = ("_upstreams", "is_enabled")

    def __init__(self, upstreams: Sequence[Upstream]) -> None:
        self._upstreams = tuple(upstreams)
        self.is_enabled = len(set(map(attrgetter("version"), upstreams))) == 1
        """False while versions differ. A bad canary must get its share, or it would pass unnoticed."""

    def get_load(self, upstream: Upstream) -> int:
        """Return the number of requests that are in flight on an upstream, or count as if they were."""
        if upstream.penalty is None or not self.is_enabled:
            return upstream.in_flight

        load = upstream.penalty.load - self._count_excused(upstream.penalty)
        return upstream.in_flight + min(max(0, load), MAX_PENALTY)

    def is_failing(self, upstream: Upstream) -> bool:
        if upstream.penalty is None or not self.is_enabled:
            return False
        return upstream.penalty.failures >= self._compute_baseline() + FAILING_STREAK

    def pick(self, choose: Choose, key: str, tried: Collection[Upstream]) -> Upstream | None:
        """Return what a policy chooses, but an upstream that comes last only if there is no other."""
        chosen = choose(key, tried)
        if chosen is None or chosen.penalty is None or not self._comes_last(chosen):
            return chosen

        avoided = {*tried, *filter(self._comes_last, self._upstreams)}
        if avoided.issuperset(self._upstreams):
            return chosen
        return choose(key, avoided)

    def _comes_last(self, upstream: Upstream) -> bool:
        is_recent = upstream.penalty is not None and upstream.penalty.age < TRIAL_INTERVAL_SECONDS
        return is_recent and self.is_failing(upstream)

    def _count_excused(self, penalty: Penalty) -> int:
        """Return how many failures of a penalty do not count as load."""
        baseline = self._compute_baseline()

        # Where all replicas fail now and then, a longer run may be bad luck, so the replica gets another try.
        if baseline and penalty.age >= TRIAL_INTERVAL_SECONDS:
            return penalty.failures
        return min(penalty.failures, baseline)

    def _compute_baseline(self) -> int:
        runs = []
        for upstream in self._upstreams[:BASELINE_SAMPLE]:
            # A replica that still has its penalty may have had no chance to recover, and is left out.
            if upstream.past_penalty is not None and (failures := upstream.past_penalty.failures):
                runs.append(min(failures, MAX_BASELINE))
            elif upstream.penalty is None:
                return 0
        return min(runs, default=0)
