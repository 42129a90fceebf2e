"""A counter that every node counts by itself, and that spreads by gossip.

The state-based counter of Shapiro, Preguiça, Baquero and Zawirski, "Conflict-free Replicated Data Types", SSS
2011: for each node the sum of what was added there. Two states merge by the greater sum of each node, so it
does not matter how often and in what order states arrive. A node answers at once, from what it knows.

Promise: when nothing more is added, all nodes show the same count, and each addition with an answer is in it
once. The count of a node never falls. Each node answers even when it is alone.

It breaks

- for readers who expect the latest count: a read misses what other nodes have not told yet. So the history is
  neither linearizable nor sequentially consistent, and a client that goes from one node to another may see
  the count fall,
- when a node loses its storage: additions that it had told nobody are lost, and its next additions hide
  behind the greater sum that the others remember of it.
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
    """What a node knows: for each node, the sum of what was added there."""

    sums: dict[str, int]


class GossipCounter(Node):
    """A node with its own count of everything that it has heard of."""

    client: ClassVar[type[Client]] = CounterClient

    def state(self) -> int:
        """The count of this node."""
        return sum(self.sums.values())

    @property
    def sums(self) -> dict[str, int]:
        """For each node, the sum of what was added there."""
        sums: dict[str, int] = self.storage.get("sums", {})
        return sums

    @endpoint(Add)
    def add(self, message: Add, sender: str) -> None:
        """Add to this node's sum."""
        self.storage["sums"] = {**self.sums, self.id: self.sums.get(self.id, 0) + message.amount}

    @endpoint(Read)
    def read(self, message: Read, sender: str) -> int:
        """Return the count, as far as this node knows."""
        return self.state()

    @timer(0.3)
    def gossip(self) -> None:
        """Tell another node, drawn at random, everything."""
        if self.others:
            self.send(self.rng.choice(self.others), Sums(self.sums))

    @endpoint(Sums)
    def merge(self, message: Sums, sender: str) -> None:
        """Take the greater sum of each node."""
        nodes = {*self.sums, *message.sums}
        merged = {node: max(self.sums.get(node, 0), message.sums.get(node, 0)) for node in sorted(nodes)}
        if merged != self.sums:
            self.storage["sums"] = merged
