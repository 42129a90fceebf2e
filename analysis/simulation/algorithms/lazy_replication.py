"""Lazy replication: runs the replicas of the ratings sample service in
the simulator.

Each node is a container (`analysis.simulation.container`) that runs the
unmodified `server.replicated.node.ReplicatedNode` with the value type
of `server.ratings`.

Each client keeps a session: it passes the label from each response to
its next request, and retries a write with the same idempotency key.

Promise (docs/learning/sample-services.md): with at most FAULTS replicas
lost at once

- no acknowledged write is lost, nor any state that a client has read,
- a client that sends its label sees its own writes and never an older
  state (causal consistency),
- a write takes effect once, however often it is retried,
- after the last write, all replicas converge.

It breaks

- for clients without a label, which may see a value revert,
- for readers who expect the latest write, because the history is not
  linearizable,
- when more than FAULTS replicas are lost at once, or before a
  replacement has joined. Writes may then be lost.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

from analysis.simulation.checkers import causal
from analysis.simulation.checkers.history import Operation, Verdict
from analysis.simulation.clients import Client
from analysis.simulation.container import Container
from analysis.simulation.settings import Role
from server.cluster.endpoints import endpoint
from server.lazy.messages import Value
from server.ratings.value import DELETE, SET, Ratings

if TYPE_CHECKING:
    from analysis.simulation.world import World

TRIES = 10
"""Maximum attempts for a client request."""
USER = "u"
"""The single user to whom all ratings belong."""


@dataclass(frozen=True, slots=True)
class Rate:
    """Client request to set a rating.

    Args:
        key: Idempotency key.
        label: The client's vector timestamp.
        rating: The new rating, or None to delete it.
    """

    key: str
    label: Mapping[str, int]
    movie: str
    rating: int | None


@dataclass(frozen=True, slots=True)
class Look:
    """Client request to read a rating."""

    label: Mapping[str, int]
    movie: str


@dataclass(frozen=True, slots=True)
class Seen:
    """Response with the rating and the vector timestamp for the
    client's next request.
    """

    rating: int | None
    label: dict[str, int]


class Session(Client):
    """A client that keeps a causal session with a vector timestamp.
    Each rating that it writes is unique.
    """

    check: ClassVar[str] = "converges"
    movies: ClassVar[str] = "xyz"
    """The films that all clients rate."""
    rare: ClassVar[float] = 0.2
    """Fraction of writes that go to a fresh movie, so that a lost write
    shows in the final state.
    """

    def __init__(self, world: "World", id: str, role: Role) -> None:
        super().__init__(world, id, role)
        self.seen: dict[str, int] = {}
        """The session label, a vector timestamp."""
        self.number = 0

    async def operate(self) -> None:
        """Read, set or delete a rating."""
        movie, chance = self.rng.choice(self.movies), self.rng.random()
        if self.role is Role.READER or (self.role is Role.BOTH and chance < 0.5):
            look = Look(self.seen, movie)
            seen = await self.call("read", look, key=movie, tries=TRIES, result=lambda seen: seen.rating)
        else:
            self.number += 1
            rating = self.world.next_value() if chance < 0.95 else None
            if rating is not None and self.rng.random() < self.rare:
                movie = f"m{rating}"
            rate = Rate(f"{self.id}-{self.number}", self.seen, movie, rating)
            name = "write" if rating is not None else "delete"
            seen = await self.call(name, rate, argument=rating, key=movie, tries=TRIES, result=lambda _: None)
        self.seen = seen.label

    @classmethod
    def judge_end(cls, history: Sequence[Operation], states: Mapping[str, Any]) -> Verdict:
        """Check the sessions, and that no acknowledged rating is
        lost.
        """
        dumped: list[Any] = next(iter(states.values()), [])
        final = {movie: halves for _, movie, halves, *_ in dumped}
        return causal.check(history) and causal.check_final(history, final)


class LazyReplication(Container):
    """A container with one replica of ratings."""

    client: ClassVar[type[Client]] = Session

    def value(self) -> Value:
        return Ratings()

    @endpoint(Rate)
    async def rate(self, message: Rate, sender: str) -> Seen:
        """Set or delete a rating."""
        kind = SET if message.rating is not None else DELETE
        update = [kind, USER, message.movie, message.rating]
        await self.update(message.key, message.label, lambda: update)
        return self.seen(message.movie, message.label)

    @endpoint(Look)
    async def look(self, message: Look, sender: str) -> Seen:
        """Return a rating that reflects every update that the client
        has already seen.
        """
        await self.catch_up(message.label)
        return self.seen(message.movie, message.label)

    def seen(self, movie: str, label: Mapping[str, int]) -> Seen:
        """Build a response from the local rating and the vector
        timestamp for the client's next request.
        """
        value = self.replica.replica.value
        assert isinstance(value, Ratings)  # noqa: S101 - for the type checker
        return Seen(value.get(USER, movie), self.next_label(label))
