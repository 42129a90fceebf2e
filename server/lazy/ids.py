"""The ids of updates. By its id, every replica recognizes a repeated call."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from server.lazy.messages import ExecutedId, Record


@dataclass(slots=True)
class _Known:
    """An id. Two replicas may each accept an update under it before they hear of each other."""

    record: ExecutedId
    """The latest record of the id."""
    since: float
    applied: list[ExecutedId]
    """One record of each different update that is applied."""


class ExecutedIds:
    """The ids that a replica knows, in the order of their arrival.

    Args:
        keep: Minimum seconds to keep an id after the arrival of its record.
    """

    def __init__(self, keep: float) -> None:
        self._keep = keep
        self._known: dict[str, _Known] = {}

    def __len__(self) -> int:
        return len(self._known)

    def get(self, id: str) -> ExecutedId | None:
        """Return the update of an id, or None if the id is unknown."""
        known = self._known.get(id)
        return None if known is None else known.record

    def note(self, record: Record, now: float) -> None:
        """Note that a record is in the log."""
        if record.id:
            applied = self._known.pop(record.id).applied if record.id in self._known else []
            executed = ExecutedId(record.id, record.part, record.number, record.update)
            self._known[record.id] = _Known(executed, now, applied)

    def apply(self, record: Record) -> tuple[ExecutedId, ...]:
        """Note that a record is applied. Return the updates of the same id that were applied before.

        A different update of the id is not the same call. It counts too: if only one of two counted, it would
        be the one that arrives first, which differs between replicas.
        """
        known = self._known.get(record.id)
        if known is None:
            return ()
        earlier = tuple(known.applied)
        if not any(each.update == record.update for each in earlier):
            known.applied.append(ExecutedId(record.id, record.part, record.number, record.update))
        return earlier

    def applied(self, now: float) -> tuple[list[ExecutedId], list[float]]:
        """Return the applied updates with their ids, and the age of each in seconds."""
        known = [(record, each.since) for each in self._known.values() for record in each.applied]
        return [record for record, _ in known], [max(now - since, 0.0) for _, since in known]

    def replace(self, applied: Iterable[ExecutedId], ages: Iterable[float], now: float) -> None:
        """Replace all ids by the ids of a snapshot, whose updates are applied.

        Args:
            applied: The new ids.
            ages: Age of each id in seconds, the oldest first.
            now: The time.
        """
        self._known = {}
        for each, age in zip(applied, ages, strict=True):
            known = self._known.setdefault(each.id, _Known(each, now - age, []))
            known.applied.append(each)

    def expire(self, now: float, stable: Callable[[str, int], bool]) -> None:
        """Forget old ids of which no further record can arrive.

        Args:
            now: The time.
            stable: Returns whether every replica has the record of a part and number, and all records that
                are concurrent to it.
        """
        for id, known in list(self._known.items()):
            if known.since + self._keep > now:
                return
            if all(stable(each.part, each.number) for each in (known.record, *known.applied)):
                del self._known[id]
