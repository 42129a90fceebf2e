"""The `default` ring with members of different weights.

Every member keeps its virtual servers. A key goes to the member whose next virtual server is nearest, after
each distance has been divided by the member's weight. Distances are measured on a logarithmic scale, on which
they are distributed exponentially. A member then wins in proportion to its weight. This is the logarithmic
method of Schindelhauer and Schomaker ("Weighted Distributed Hash Tables", 2005).

- Equal weights give the unweighted ring, and only the ratios of the weights matter.
- A member's distance does not depend on the others. If it joins, leaves or gets another weight, keys move
  only to or from it. Members with numbers above 251 are an exception, because they compete for slots.
- A weight of 1,000 costs no more than a weight of 2. With more virtual servers for each unit of weight, every
  change of the rotation would have to place millions of them.
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import Final

from loadbalancer.routing.placement import HELD, STRATA, WIDTH
from loadbalancer.routing.ring import Ring

SAMPLE_STEP: Final = 50
"""Shares and moved keys are estimated from one slot in this many. Weights can change the owner at any slot,
so an exact count would take seconds.
"""

SAMPLES_PER_BLOCK: Final = 200
"""The number of sampled slots whose lookups take about a millisecond."""

_MARK: Final = bytes([HELD])


@dataclass(frozen=True, kw_only=True)
class WeightedRing(Ring):
    """A ring whose members own keys in proportion to their weights. Create one with `apply_weights`."""

    unweighted: Ring = field(repr=False)
    weights: Mapping[int, int] = field(hash=False)
    """Each member's weight, by its number."""
    max_weight: int

    def changed_to(self, numbers: Iterable[int]) -> Ring:
        """Like `Ring.changed_to`. Members that stay keep their weights, and new ones have the weight 1."""
        return apply_weights(self.unweighted.changed_to(numbers), self.weights)

    def owner(self, key: str) -> int:
        return next(self.walk(key))

    def slot_owner(self, slot: int) -> int:
        return next(self._rank_members(slot))

    def walk(self, key: str) -> Iterator[int]:
        """Yield each member's number once, by rising weighted distance from the key."""
        return self._rank_members(self.slot_of(key))

    def count_slots(self) -> Iterator[Mapping[int, int]]:
        """Like `Ring.count_slots`, but the result is an estimate."""
        count = dict.fromkeys(self.numbers, 0)
        for block in sample_slots():
            for slot in block:
                count[self.slot_owner(slot)] += SAMPLE_STEP
            yield count

    def _rank_members(self, start: int) -> Iterator[int]:
        self._write(start)
        candidates: list[tuple[float, int]] = []
        seen: set[int] = set()

        slot = start - 1
        while len(seen) < len(self.numbers):
            slot = self._held.find(_MARK, slot + 1)
            if slot < 0:
                continue  # The next search starts at slot 0.

            number = self._owners[slot]
            if number in seen:
                continue
            seen.add(number)

            distance = _measure_distance(start, slot)
            heappush(candidates, (distance / self.weights[number], number))

            # All remaining members are further away. A candidate's place is certain once not even the
            # largest weight could make up for that.
            while candidates and candidates[0][0] <= distance / self.max_weight:
                yield heappop(candidates)[1]

        for _, number in sorted(candidates):
            yield number


def apply_weights(ring: Ring, weights: Mapping[int, int]) -> Ring:
    """Return a ring with the members of `ring` and these weights, by member number. The default weight is 1.

    The result is an ordinary ring if all weights are equal, or if its preset is not `default`.
    """
    ring = remove_weights(ring)
    weights = {number: weights.get(number, 1) for number in ring.numbers}
    if ring.preset.hash_point is not None or len(set(weights.values())) <= 1:
        return ring

    return WeightedRing(
        ring.preset,
        ring.probing,
        ring.numbers,
        ring._held,
        ring._owners,
        ring._write,
        unweighted=ring,
        weights=weights,
        max_weight=max(weights.values()),
    )


def remove_weights(ring: Ring) -> Ring:
    """Return the ring on which every key belongs to the next virtual server."""
    return ring.unweighted if isinstance(ring, WeightedRing) else ring


def get_weights(ring: Ring | None) -> Mapping[int, int]:
    """Return the weights that a ring uses, by member number. An ordinary ring has none."""
    return ring.weights if isinstance(ring, WeightedRing) else {}


def sample_slots() -> Iterator[range]:
    """Yield evenly spaced slots of the `default` ring, in blocks."""
    slots = range(0, STRATA * WIDTH, SAMPLE_STEP)
    for first in range(0, len(slots), SAMPLES_PER_BLOCK):
        yield slots[first : first + SAMPLES_PER_BLOCK]


def _measure_distance(start: int, slot: int) -> float:
    """Return the logarithmic distance from `start` clockwise to `slot`: -ln of the probability that a member
    has no virtual server in between.
    """
    stratum, offset = divmod(start, WIDTH)
    steps = (slot - start) % (STRATA * WIDTH)

    # A member has one virtual server in each stratum. To have none up to a slot in the next stratum, it must
    # have the first one behind the start, and the second one at or beyond that slot.
    if offset + steps < WIDTH:
        probability = 1 - steps / WIDTH
    else:
        probability = offset / WIDTH * (2 - (offset + steps) / WIDTH)

    # Only a member that has lost a slot to another can be further away than that. It comes after all others.
    if probability <= 0:
        return float(steps)

    # A virtual server on the key's own slot would have the distance 0, which no weight could beat. So all
    # distances are lengthened by one slot on average, in amounts that are exponential across the strata.
    extra = -math.log((stratum + 0.5) / STRATA) / WIDTH
    return extra - math.log(probability)
