"""Remembers the latest changes of a service's hash ring, so that the dashboard can show which keys moved.

Only the members are recorded, in memory. The moved keys are computed when somebody asks for them.
"""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.routing.ring import Ring
from loadbalancer.routing.weighted_ring import apply_weights, get_weights
from loadbalancer.util.clock_and_random import wall_time

MAX_CHANGES = 2
"""The number of changes that are kept. Two are enough to show a crashed replica leave and return."""

MERGE_SECONDS = 0.5
"""Steps in one direction count as one change if each follows the last within this time."""


@dataclass(frozen=True, slots=True)
class MembershipChange:
    """The replicas on the ring before and after a change, as hostnames by number. `at` is the Unix time."""

    at: float
    before: Mapping[int, str]
    after: Mapping[int, str]
    weights_before: Mapping[int, int] = field(default_factory=dict)
    weights_after: Mapping[int, int] = field(default_factory=dict)

    @property
    def joined(self) -> dict[int, str]:
        return {number: hostname for number, hostname in self.after.items() if number not in self.before}

    @property
    def left(self) -> dict[int, str]:
        return {number: hostname for number, hostname in self.before.items() if number not in self.after}

    def rebuild_rings(self, current: Ring) -> tuple[Ring, Ring]:
        """Derive the rings before and after this change from the current ring."""
        return (
            apply_weights(current.changed_to(self.before), self.weights_before),
            apply_weights(current.changed_to(self.after), self.weights_after),
        )


class RingHistory:
    """Records each change in the replicas that are on a pool's ring."""

    def __init__(self, replica_set: ReplicaSet) -> None:
        self.changes: deque[MembershipChange] = deque(maxlen=MAX_CHANGES)
        """The latest changes, oldest first."""
        self._replica_set = replica_set
        self._ring: Ring | None = None
        self._hostnames: dict[int, str] = {}
        self._starting: set[int] = set()
        """The numbers of the first replicas that have not reached the ring yet."""

    def start(self) -> None:
        """Remember the current ring, and record each later change."""
        self._record()
        self._replica_set.publisher.on_change.append(self._record)

    def _record(self) -> None:
        snapshot = self._replica_set.publisher.snapshot
        if snapshot.ring is self._ring:
            return

        old_ring, before = self._ring, self._hostnames
        ring, after = snapshot.ring, {upstream.number: upstream.hostname for upstream in snapshot.candidates}
        self._ring, self._hostnames = ring, after

        # Keys can only move between two rings of one kind that both have members.
        if old_ring is None or ring is None or old_ring.preset != ring.preset or not before or not after:
            self.changes.clear()
            self._starting = {replica.number for replica in self._replica_set.members()} - after.keys()
            return

        # The first replicas of a service reach the ring one by one. That is its start, and not a change.
        changed = before.keys() ^ after.keys()
        if not changed <= self._starting:
            self._append(
                MembershipChange(wall_time(), before, after, get_weights(old_ring), get_weights(ring))
            )
        self._starting -= changed

    def _append(self, change: MembershipChange) -> None:
        # A large `/add` or `/rm` changes the ring in several quick steps. The user has asked for one change,
        # and wants to see all the keys that it moved.
        if self.changes and change.at - self.changes[-1].at < MERGE_SECONDS:
            first, middle, last = self.changes[-1].before.keys(), change.before.keys(), change.after.keys()
            if first < middle < last or first > middle > last:
                earlier = self.changes.pop()
                change = replace(change, before=earlier.before, weights_before=earlier.weights_before)

        self.changes.append(change)
