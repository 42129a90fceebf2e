"""A group of replicas in one process. The tests deliver the gossip."""

from collections.abc import Collection, Sequence
from typing import Any

from server.lazy.messages import ExecutedId, Gossip, UpdateOrder
from server.lazy.replica import LazyReplica
from server.likes.value import Likes
from server.ratings.value import Ratings


class LikesAndRatings:
    """A value of counters and ratings. It checks that no update is applied twice."""

    def __init__(self) -> None:
        self.likes, self.ratings = Likes(), Ratings()
        self.history: list[UpdateOrder] = []

    def apply(self, update: Any, order: UpdateOrder, earlier: Sequence[ExecutedId]) -> None:
        assert order not in self.history
        self.history.append(order)
        part = self.likes if update[0] in ("like", "unlike") else self.ratings
        part.apply(update, order, earlier)

    def settle(self, stable: dict[str, int]) -> None:
        self.ratings.settle(stable)

    def dump(self) -> Any:
        return [self.likes.dump(), self.ratings.dump(), list(self.history)]

    def load(self, dumped: Any) -> None:
        self.likes.load(dumped[0])
        self.ratings.load(dumped[1])
        self.history = list(dumped[2])


class ReplicaGroup:
    """Replicas `a`, `b`, `c` …

    Args:
        names: The names of the replicas.
        faults: Number of lost replicas that an update survives.
    """

    def __init__(self, names: Sequence[str], faults: int = 1, **options: Any) -> None:
        self.options = {"faults": faults, **options}
        self.now = 0.0
        self.version = 0
        self.replicas: dict[str, LazyReplica] = {}
        self.members: list[str] = []
        for name in names:
            self.replicas[name] = LazyReplica(name, LikesAndRatings(), **self.options)
        self.set_members(list(names))

    def __getitem__(self, name: str) -> LazyReplica:
        return self.replicas[name]

    def set_members(self, members: list[str], notified: Sequence[str] | None = None) -> None:
        """Change the list of members, and send it to the members in `notified`, or to all."""
        self.members, self.version = members, self.version + 1
        for name in members if notified is None else notified:
            self.replicas[name].set_members(
                self.version, {member: True for member in members if member != name}
            )

    def join(self, name: str, sources: Sequence[str]) -> LazyReplica:
        """Start a replica, and give it the snapshots of some others."""
        new_replica = self.replicas[name] = LazyReplica(name, LikesAndRatings(), **self.options)
        self.set_members([*self.members, name])
        for source in sources:
            new_replica.receive(self[source].gossip({}, whole=True), self.now, joining=True)
        return new_replica

    def kill(self, name: str, notified: Collection[str] | None = None) -> None:
        """Kill a replica, and send the new list of members to the members in `notified`, or to all."""
        del self.replicas[name]
        remaining = [member for member in self.members if member != name]
        self.set_members(
            remaining, [survivor for survivor in remaining if notified is None or survivor in notified]
        )

    def make_gossip(self, sender: str, to: str, kind: str = "all") -> Gossip:
        """Make the gossip of one replica for another: all records, its own records, or a snapshot."""
        forward: dict[str, int] | None = {} if kind == "own" else None
        return self[sender].gossip(self[sender].table.row(to), forward, whole=kind == "whole")

    def exchange_gossip(self, sender: str, to: str) -> None:
        """Deliver gossip to another replica, and the timestamps of that replica to the sender."""
        self[to].receive(self.make_gossip(sender, to), self.now)
        self[sender].learn(to, self[to].row())
        self[sender].advance()

    def converge(self, rounds: int = 4) -> None:
        """Let all replicas gossip with each other for some rounds."""
        for _ in range(rounds):
            for sender in self.members:
                for to in self.members:
                    if sender != to:
                        self.exchange_gossip(sender, to)
            for name in self.members:
                self[name].settle(self.now)

    def value(self, name: str) -> LikesAndRatings:
        """Return the value of a member."""
        value = self[name].value
        assert isinstance(value, LikesAndRatings)
        return value

    def dumps(self) -> list[Any]:
        """Return the values of all members, without the history of their updates."""
        return [self[name].value.dump()[:2] for name in self.members]
