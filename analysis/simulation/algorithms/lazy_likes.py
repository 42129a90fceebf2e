"""Lazy replication of counters: runs the replicas of the likes sample
service in the simulator.

This is `lazy_replication` with the value type of `server.likes`: a
count per topic that supports like and unlike.

Promise (docs/learning/sample-services.md): with at most FAULTS replicas
lost at once

- after the last change, all replicas count each acknowledged like and
  unlike once, however often it is retried,
- a client that sends its label sees its own likes, and never sees the
  count decrease on a topic without unlikes.

It breaks in the same cases as `lazy_replication`. An unacknowledged
change may or may not be counted.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

from analysis.simulation.checkers.history import HOLDS, Operation, Verdict, by_client
from analysis.simulation.clients import Client
from analysis.simulation.container import Container
from analysis.simulation.settings import Role
from server.cluster.endpoints import endpoint
from server.lazy.messages import Value
from server.likes.value import LIKE, UNLIKE, Likes

if TYPE_CHECKING:
    from analysis.simulation.world import World

TRIES = 10
"""Maximum attempts for a client request."""
LIKED, MOODY = "cats", "dogs"
"""A topic that only receives likes, and one that also receives
unlikes.
"""


@dataclass(frozen=True, slots=True)
class Change:
    """Client request to like or unlike a topic.

    Args:
        key: Idempotency key.
        label: The client's vector timestamp.
        kind: `like` or `unlike`.
    """

    key: str
    label: Mapping[str, int]
    kind: str
    topic: str


@dataclass(frozen=True, slots=True)
class Count:
    """Client request to read a count."""

    label: Mapping[str, int]
    topic: str


@dataclass(frozen=True, slots=True)
class Counted:
    """Response with the count and the vector timestamp for the client's
    next request.
    """

    count: int
    label: dict[str, int]


class Fan(Client):
    """A client that keeps a causal session with a vector timestamp. It
    only retracts its own likes.
    """

    check: ClassVar[str] = "converges"

    def __init__(self, world: "World", id: str, role: Role) -> None:
        super().__init__(world, id, role)
        self.seen: dict[str, int] = {}
        """The session label, a vector timestamp."""
        self.given = 0
        """Number of this client's likes on `MOODY` that it can still
        retract.
        """
        self.number = 0

    async def operate(self) -> None:
        """Perform a read, a like or an unlike."""
        topic = self.rng.choice((LIKED, MOODY))
        if self.role is Role.READER or (self.role is Role.BOTH and self.rng.random() < 0.5):
            message: Any = Count(self.seen, topic)
            name = "read"
        else:
            self.number += 1
            name = UNLIKE if topic == MOODY and self.given and self.rng.random() < 0.5 else LIKE
            message = Change(f"{self.id}-{self.number}", self.seen, name, topic)
            self.given -= name == UNLIKE
        response = await self.call(
            name, message, key=topic, tries=TRIES, result=lambda counted: counted.count
        )
        self.given += name == LIKE and topic == MOODY
        self.seen = response.label

    @classmethod
    def judge_end(cls, history: Sequence[Operation], states: Mapping[str, Any]) -> Verdict:
        """Check that each change counts once, and that no session sees
        a count fall.
        """
        counts: dict[str, int] = next(iter(states.values()), {})
        for topic in (LIKED, MOODY):
            known, uncertain = {LIKE: 0, UNLIKE: 0}, {LIKE: 0, UNLIKE: 0}
            for operation in history:
                if operation.key == topic and operation.kind in known:
                    (known if operation.completed else uncertain)[operation.kind] += 1
            minimum = known[LIKE] - known[UNLIKE] - uncertain[UNLIKE]
            maximum = known[LIKE] - known[UNLIKE] + uncertain[LIKE]
            if not minimum <= counts.get(topic, 0) <= maximum:
                return Verdict(
                    False, f"{topic} has {counts.get(topic, 0)} likes in the end, not {minimum} to {maximum}"
                )
        return next(_find_count_regressions(history), HOLDS)


def _find_count_regressions(history: Sequence[Operation]) -> Iterator[Verdict]:
    """Yield a violation for each count that is below an earlier one or
    misses the client's own like.
    """
    for chain in by_client(operation for operation in history if operation.completed):
        seen, last = 0, None
        for operation in chain.operations:
            if operation.key != LIKED:
                continue
            if operation.result < seen + (operation.kind == LIKE):
                involved = (operation,) if last is None else (last, operation)
                yield Verdict(False, f"{operation} comes after a count of {seen}", involved)
            seen, last = operation.result, operation


class LazyLikes(Container):
    """A container with one replica of likes."""

    client: ClassVar[type[Client]] = Fan

    def value(self) -> Value:
        return Likes()

    @endpoint(Change)
    async def change(self, message: Change, sender: str) -> Counted:
        """Apply a like or an unlike."""
        await self.update(message.key, message.label, lambda: [message.kind, message.topic])
        return self.counted(message.topic, message.label)

    @endpoint(Count)
    async def count(self, message: Count, sender: str) -> Counted:
        """Return a count that reflects every update that the client has
        already seen.
        """
        await self.catch_up(message.label)
        return self.counted(message.topic, message.label)

    def counted(self, topic: str, label: Mapping[str, int]) -> Counted:
        """Build a response from the local count and the vector
        timestamp for the client's next request.
        """
        value = self.replica.replica.value
        assert isinstance(value, Likes)  # noqa: S101 - for the type checker
        return Counted(value.counts.get(topic, 0), self.next_label(label))
