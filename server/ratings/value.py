"""The replicated value of `ratings`: for each user and film one rating. The later of concurrent updates wins.

A deleted rating leaves a trace, because an update that comes before the deletion may arrive after it. The
trace is forgotten when no such update can arrive any more.

A repeated call may have records of several replicas. It has the order of the first of them, which may arrive
last. The call then falls back, perhaps behind an update that had lost to it. So updates that have lost are
kept as rivals, until no record can arrive that changes their order.

The ratings of a file may be millions. They stay plain numbers until an update replaces them, so that a
snapshot of them takes a fraction of a second: meanwhile the replica answers no heartbeat.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from server.lazy.messages import ExecutedId, Order

SET, DELETE = "set", "delete"

Place = tuple[str, int]
"""The part and the number of a record."""

_SAME = 5
"""Number of values of an update that are the same in each record of a call. The next one is the rating that
the accepting replica had before."""


@dataclass(frozen=True, slots=True)
class _Entry:
    halves: int | None
    """The rating in halves of a star; None: deleted."""
    order: Order
    """The first of its records in the order."""
    places: tuple[Place, ...] = ()
    """All of its records, if there are several."""

    def records(self) -> tuple[Place, ...]:
        return self.places or ((self.order.part, self.order.number),)

    def joined(self, order: Order) -> "_Entry":
        """The same call with a further record."""
        places = tuple(sorted({*self.records(), (order.part, order.number)}))
        return _Entry(self.halves, min(self.order, order), places)

    def is_final(self, stable: dict[str, int]) -> bool:
        """Whether no further record of the call can arrive."""
        return all(number <= stable.get(part, 0) for part, number in self.records())


class Ratings:
    """The ratings. An update is `["set", user, movie, halves, …]` or `["delete", user, movie, …]`.

    Further values in an update are for the answer to a repeated call.
    """

    def __init__(self) -> None:
        self._users: dict[str, dict[str, _Entry]] = {}
        self._initial: dict[str, dict[str, int]] = {}
        """The ratings of the file that no update has replaced, by user and film."""
        self._counts: Counter[str] = Counter()
        """The number of each film's ratings."""
        self._sums: Counter[str] = Counter()
        """The sum of each film's ratings."""
        self._traces: dict[tuple[str, str], Order] = {}
        """The deleted ratings."""
        self._rivals: dict[tuple[str, str], list[_Entry]] = {}
        """All updates of a rating that may still change places: several, or one with several records."""

    def load_file(self, rows: Iterable[tuple[str, str, int]]) -> None:
        """Add the initial ratings, which are the same at all replicas.

        Args:
            rows: User, film and rating in halves.
        """
        for user, movie, halves in rows:
            self._initial.setdefault(user, {})[movie] = halves
        self._count_initial()

    def _count_initial(self) -> None:
        for ratings in self._initial.values():
            self._counts.update(ratings.keys())
            for movie, halves in ratings.items():
                self._sums[movie] += halves

    def apply(self, update: Any, order: Order, earlier: Sequence[ExecutedId]) -> None:
        """Set or delete a rating, unless an update that is later in the order was applied before."""
        kind, user, movie, *rest = update
        first = next((each for each in earlier if each.update[:_SAME] == update[:_SAME]), None)
        if first is None:
            self._add(user, movie, _Entry(rest[0] if kind == SET else None, order))
            return
        place, current = (first.part, first.number), self._users.get(user, {}).get(movie)
        entries = self._rivals.get((user, movie), [] if current is None else [current])
        entries = [entry.joined(order) if place in entry.records() else entry for entry in entries]
        self._decide(user, movie, entries)

    def _add(self, user: str, movie: str, entry: _Entry) -> None:
        """Add an update of a rating to its rivals, without a copy: there may be thousands."""
        current = self._users.get(user, {}).get(movie)
        if current is not None:
            self._rivals.setdefault((user, movie), [current]).append(entry)
        elif entry.places:
            self._rivals[user, movie] = [entry]
        if current is None or entry.order > current.order:
            self._put(user, movie, entry)

    def _decide(self, user: str, movie: str, entries: list[_Entry]) -> None:
        """Keep some updates of a rating. The last of them in the order is the rating."""
        if not entries:
            return
        if len(entries) > 1 or entries[0].places:
            self._rivals[user, movie] = entries
        winner = max(entries, key=lambda entry: entry.order)
        if winner is not self._users.get(user, {}).get(movie):
            self._put(user, movie, winner)

    def _put(self, user: str, movie: str, entry: _Entry) -> None:
        before = self.get(user, movie)
        self._initial.get(user, {}).pop(movie, None)
        self._users.setdefault(user, {})[movie] = entry
        self._traces.pop((user, movie), None)
        if entry.halves is None:
            self._traces[user, movie] = entry.order
        self._sums[movie] += (entry.halves or 0) - (before or 0)
        self._counts[movie] += (entry.halves is not None) - (before is not None)
        if not self._counts[movie]:
            del self._counts[movie], self._sums[movie]

    def settle(self, stable: dict[str, int]) -> None:
        """Forget the rivals and the traces of updates that every replica has."""
        for (user, movie), entries in list(self._rivals.items()):
            final = [entry for entry in entries if entry.is_final(stable)]
            if not final:
                continue
            top = max(final, key=lambda entry: entry.order)
            rivals = [entry for entry in entries if entry.order >= top.order]
            if rivals == [top]:
                del self._rivals[user, movie]
                self._put(user, movie, _Entry(top.halves, top.order))
            else:
                self._decide(user, movie, rivals)
        for (user, movie), order in list(self._traces.items()):
            if order.number <= stable.get(order.part, 0) and (user, movie) not in self._rivals:
                del self._traces[user, movie], self._users[user][movie]
                if not self._users[user]:
                    del self._users[user]

    def get(self, user: str, movie: str) -> int | None:
        """Return a rating in halves, or None."""
        entry = self._users.get(user, {}).get(movie)
        return self._initial.get(user, {}).get(movie) if entry is None else entry.halves

    def of_user(self, user: str) -> list[tuple[str, int]]:
        """The films that a user has rated, in the order of their names, and the ratings in halves."""
        entries = self._users.get(user, {})
        updated = [(movie, entry.halves) for movie, entry in entries.items() if entry.halves is not None]
        return sorted([*self._initial.get(user, {}).items(), *updated])

    def of_movie(self, movie: str) -> tuple[int, int]:
        """The sum of a film's ratings in halves, and their number."""
        return self._sums[movie], self._counts[movie]

    def dump(self) -> Any:
        """The ratings of the file, if there are any, then a row for each other rating, trace and rival."""
        initial = {user: dict(ratings) for user, ratings in self._initial.items() if ratings}
        return [initial, *self._rows()] if initial else list(self._rows())

    def _rows(self) -> Iterator[list[Any]]:
        for user, ratings in sorted(self._users.items()):
            for movie, winner in sorted(ratings.items()):
                entries = self._rivals.get((user, movie), [winner])
                for entry in sorted(entries, key=lambda entry: entry.order):
                    places = [list(place) for place in entry.places]
                    yield [user, movie, entry.halves, *entry.order, *([places] if places else [])]

    def load(self, dumped: Any) -> None:
        """Replace all ratings, traces and rivals."""
        self.__init__()  # type: ignore[misc]
        if dumped and isinstance(dumped[0], dict):
            initial, *dumped = dumped
            self._initial = {user: dict(ratings) for user, ratings in initial.items()}
            self._count_initial()
        for user, movie, halves, clock, part, number, *places in dumped:
            known = tuple((part, number) for part, number in places[0]) if places else ()
            self._add(user, movie, _Entry(halves, Order(clock, part, number), known))
