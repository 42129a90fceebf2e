"""Remembers what has lately happened to the bookings at one node, so that the page can draw it."""

import time
from collections import deque
from dataclasses import dataclass
from typing import Literal

from server.bookings.cache import CacheEventKind

_MAX_EVENTS = 200


@dataclass(frozen=True, slots=True)
class JournalEvent:
    """A read of a booking, a write of it, or the end of its copy in the cache.

    Args:
        time: The Unix time in seconds.
        version: The version that was written, or that of the copy. None if there was no copy.
    """

    time: float
    booking: str
    kind: CacheEventKind | Literal["written"]
    version: int | None


class CacheJournal:
    """The latest events of all bookings, oldest first."""

    def __init__(self) -> None:
        self._events: deque[JournalEvent] = deque(maxlen=_MAX_EVENTS)

    def record_cache_event(self, booking: str, kind: CacheEventKind, version: int | None) -> None:
        self._events.append(JournalEvent(time.time(), booking, kind, version))

    def record_write(self, booking: str, version: int, started_at: float) -> None:
        """Record a write at the time of its start, because another node may notice it before it returns."""
        self._events.append(JournalEvent(started_at, booking, "written", version))

    def list_events(self, booking: str) -> list[JournalEvent]:
        return [event for event in self._events if event.booking == booking]
