"""Gossip counter: a grow-only counter (CRDT) that nodes update locally
and spread by gossip.

This is the state-based counter of Shapiro, Preguiça, Baquero and
Zawirski, "Conflict-free Replicated Data Types", SSS 2011. The state
holds one sum per node. Merging takes the maximum of each sum, so
duplication and reordering are harmless. A node responds immediately
from its local state.

Promise: once additions stop, all nodes converge on a count that
includes each acknowledged addition exactly once. A node's count never
decreases, and an isolated node stays available.

It breaks

- for readers who expect the latest count, because a read misses
  additions that have not propagated. The history is neither
  linearizable nor sequentially consistent, and a client that switches
  nodes may see the count decrease,
- when a node loses its storage. Unpropagated additions are lost, and
  its new additions are masked by the larger sum that other nodes
  remember for it.
"""

from dataclasses import dataclass
from typing import ClassVar

from analysis.simulation.clients import Client
from analysis.simulation.exercises.clients import CounterClient
from analysis.simulation.messages import Add, Read
from server.cluster.endpoints import endpoint, timer
from server.cluster.node import Node


@dataclass(frozen=True, slots=True)
class Sums:
    """Gossip message with the sum of the additions made at each
    node.
    """

    sums: dict[str, int]


class GossipCounter(Node):
    """A node that holds one replica of the counter."""

    client: ClassVar[type[Client]] = CounterClient

    def state(self) -> int:
        """The count of this node."""
        return sum(self.sums.values())

    @property
    def sums(self) -> dict[str, int]:
        """The known sum of the additions made at each node."""
        sums: dict[str, int] = self.storage.get("sums", {})
        return sums

    @endpoint(Add)
    def add(self, message: Add, sender: str) -> None:
        """Add to this node's sum."""
        self.storage["sums"] = {**self.sums, self.id: self.sums.get(self.id, 0) + message.amount}

    @endpoint(Read)
    def read(self, message: Read, sender: str) -> int:
        """Return the local count, which may be stale."""
        return self.state()

    @timer(0.3)
    def gossip(self) -> None:
        """Send the full state to a random peer."""
        if self.others:
            self.send(self.rng.choice(self.others), Sums(self.sums))

    @endpoint(Sums)
    def merge(self, message: Sums, sender: str) -> None:
        """Merge a peer's state by taking the maximum of each sum."""
        nodes = {*self.sums, *message.sums}
        merged = {node: max(self.sums.get(node, 0), message.sums.get(node, 0)) for node in sorted(nodes)}
        if merged != self.sums:
            self.storage["sums"] = merged
