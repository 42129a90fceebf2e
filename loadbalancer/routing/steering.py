"""Computes the load of a replica, and puts a failing one last. Every policy that looks at the load asks here.

The load is what a new request would wait behind. Requests in flight are a misleading measure of that in two
ways. Idle connections delay nobody, so `background` requests only break ties. And a replica that fails at
once always looks idle, so a request that has ended badly still counts for a while, as a *penalty*. This needs
no verdict: a replica is only compared with the others, and still serves if none does better.

A rate-limited client or a broken page causes failures on all replicas. The *baseline* is the longest run of
failures from which every working replica has lately recovered, and only failures beyond it count.

Excusing a client or a path instead would not work: many users can share an address, and a broken page can
have many paths.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from operator import attrgetter
from typing import Final

from loadbalancer.routing.penalty import Penalty, PenaltyCause
from loadbalancer.routing.upstream import Upstream

MAX_PENALTY: Final = 8
"""At most this many requests count. After an outage, the first replica to recover would else be flooded."""

FAILING_STREAK: Final = 5
"""A replica is failing once it has had this many failures beyond the baseline, without a success."""

LAST_PLACE_SECONDS: Final = 2.0
"""How long a failing replica comes last. It may then get a request, which shows whether it has recovered."""

MAX_BASELINE: Final = 32
"""The highest baseline. Without a limit, a shared outage would turn steering off until it is forgotten."""

BASELINE_SAMPLE: Final = 8
"""The baseline comes from this many replicas, so that its cost does not grow with the pool."""

BACKGROUND_COST: Final = 2.0**-24
"""The load of a background request. It only breaks ties, which spreads new streams evenly."""

Choose = Callable[[str, Collection[Upstream]], Upstream | None]
"""A policy's own choice, with the arguments of `Policy.pick`."""


class Steering:
    """The loads of one policy's upstreams.

    Args:
        weights: The weights by the upstreams' numbers, if the policy uses weights.
        background_cost: The load of a background request, where another request has 1.
    """

    __slots__ = ("_background_cost", "_upstreams", "_weights", "is_enabled")

    def __init__(
        self,
        upstreams: Sequence[Upstream],
        weights: Mapping[int, int] | None = None,
        background_cost: float = BACKGROUND_COST,
    ) -> None:
        self._upstreams = tuple(upstreams)
        self._weights = dict(weights or {})
        self._background_cost = background_cost
        self.is_enabled = len(set(map(attrgetter("version"), upstreams))) == 1
        """False while versions differ. A bad canary must get its share, or it would pass unnoticed."""

    def get_load(self, upstream: Upstream) -> int:
        """Return the number of requests that wait on an upstream, or count as if they did."""
        waiting = upstream.in_flight - upstream.background
        return waiting if upstream.penalty is None else waiting + self.get_penalty(upstream)

    def get_relative_load(self, upstream: Upstream, added: int = 0) -> float:
        """Return the load for each unit of an upstream's weight and share, with `added` further requests."""
        load = self.get_load(upstream) + added + upstream.background * self._background_cost
        capacity = upstream.share
        if self._weights:
            capacity *= self._weights.get(upstream.number, 1)

        # It is for the snapshot to pass over an upstream without any capacity.
        return load / (capacity or 1.0)

    def get_penalty(self, upstream: Upstream) -> int:
        """Return how many requests that have ended badly still count as load."""
        if upstream.penalty is None or not self.is_enabled:
            return 0

        load = upstream.penalty.load - self._count_excused(upstream.penalty)
        return min(max(0, load), MAX_PENALTY)

    def explain_avoidance(self, upstream: Upstream) -> PenaltyCause | None:
        """Return why an upstream has a higher penalty than another, or None if it has not."""
        own = self.get_penalty(upstream)
        if upstream.penalty is None or not own or upstream not in self._upstreams:
            return None

        has_better = any(self.get_penalty(other) < own for other in self._upstreams)
        return upstream.penalty.cause if has_better else None

    def is_failing(self, upstream: Upstream) -> bool:
        if upstream.penalty is None or not self.is_enabled:
            return False
        return upstream.penalty.failures >= self._compute_baseline() + FAILING_STREAK

    def fails_all_keys(self, upstream: Upstream) -> bool:
        """Return whether an upstream comes last because of the failures of its own keys."""
        penalty = upstream.penalty
        return penalty is not None and penalty.keys >= FAILING_STREAK and self._comes_last(upstream)

    def list_failing(self) -> set[Upstream]:
        return set(filter(self.is_failing, self._upstreams))

    def pick(
        self, choose: Choose, key: str, tried: Collection[Upstream], *, avoids_any_penalty: bool = False
    ) -> Upstream | None:
        """Return what a policy chooses, but an upstream that comes last only if there is no other.

        A request that may get no further attempt takes no risk, so any penalty puts an upstream last for it.
        """
        chosen = choose(key, tried)
        if chosen is None or chosen.penalty is None:
            return chosen

        comes_last = _has_penalty if avoids_any_penalty else self._comes_last
        if not comes_last(chosen):
            return chosen

        avoided = {*tried, *filter(comes_last, self._upstreams)}
        if avoided.issuperset(self._upstreams):
            return chosen
        return choose(key, avoided) or chosen

    def _comes_last(self, upstream: Upstream) -> bool:
        is_recent = upstream.penalty is not None and upstream.penalty.age < LAST_PLACE_SECONDS
        return is_recent and self.is_failing(upstream)

    def _count_excused(self, penalty: Penalty) -> int:
        """Return how many failures of a penalty do not count as load."""
        baseline = self._compute_baseline()

        # Where all replicas fail now and then, a longer run may be bad luck, so the replica gets another try.
        if baseline and penalty.age >= LAST_PLACE_SECONDS:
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


def _has_penalty(upstream: Upstream) -> bool:
    return upstream.penalty is not None
