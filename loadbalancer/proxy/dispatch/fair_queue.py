"""Start-time fair queueing: a queue in which a client with many items cannot starve other clients. No I/O.

Items are popped in order of a counter called virtual time, and ties are broken by arrival. A new item's
virtual time is one more than that of its client's previous item or of the last item served, whichever is
higher. The items of one client, or of clients with one item each, therefore leave in arrival order. A client
with many items takes turns with the other clients.

All items have equal cost. See Goyal, Vin, Cheng, "Start-time Fair Queueing: A Scheduling Algorithm for
Integrated Services Packet Switching Networks", SIGCOMM 1996.
"""

from heapq import heapify, heappop, heappush
from typing import Final, Generic, TypeVar

T = TypeVar("T")

MAX_STALE_ENTRIES: Final = 64
"""Removed entries stay in the heap until they outnumber the queued entries by this many. The heap is then
compacted.
"""


class QueueEntry(Generic[T]):
    """An item with its position in the queue. Entries leave in order of virtual time, then of arrival."""

    __slots__ = ("arrival", "client", "is_queued", "item", "virtual_time")

    def __init__(self, virtual_time: int, arrival: int, client: str, item: T) -> None:
        self.virtual_time = virtual_time
        self.arrival = arrival
        self.client = client
        self.item = item
        self.is_queued = True


class FairQueue(Generic[T]):
    """A queue in which clients take turns, and each client's items stay in arrival order. Each operation
    takes O(log n) time.
    """

    def __init__(self) -> None:
        self._heap: list[tuple[int, int, QueueEntry[T]]] = []
        """Each entry after its virtual time and arrival, because tuples are compared without a call."""
        self._count_by_client: dict[str, int] = {}
        self._last_time_by_client: dict[str, int] = {}
        """The latest virtual time of each client that has queued items."""
        self._virtual_time = 0
        """The highest virtual time of any served item."""
        self._arrivals = 0
        self._length = 0

    def __len__(self) -> int:
        return self._length

    def push(self, client: str, item: T) -> QueueEntry[T]:
        """Queue an item behind its client's other items, and return its entry."""
        virtual_time = max(self._virtual_time, self._last_time_by_client.get(client, 0)) + 1
        self._arrivals += 1
        self._last_time_by_client[client] = virtual_time
        entry = QueueEntry(virtual_time, self._arrivals, client, item)
        self._add(entry)
        return entry

    def pop(self) -> QueueEntry[T] | None:
        """Remove and return the next entry, or return None if the queue is empty.

        The caller then passes the entry to `mark_served` or `put_back`.
        """
        while self._heap:
            entry = heappop(self._heap)[2]
            if entry.is_queued:
                self._discard(entry)
                return entry
        return None

    def mark_served(self, entry: QueueEntry[T]) -> None:
        """Record that a popped entry has been served. The queue's virtual time advances to the entry's."""
        self._virtual_time = max(self._virtual_time, entry.virtual_time)

    def put_back(self, entry: QueueEntry[T]) -> None:
        """Put a popped entry back into the queue at its original position."""
        self._last_time_by_client[entry.client] = max(
            entry.virtual_time, self._last_time_by_client.get(entry.client, 0)
        )
        self._add(entry)

    def remove(self, entry: QueueEntry[T]) -> None:
        """Remove an entry, unless it has already been popped."""
        if entry.is_queued:
            self._discard(entry)
            if len(self._heap) > 2 * self._length + MAX_STALE_ENTRIES:
                self._heap = [position for position in self._heap if position[2].is_queued]
                heapify(self._heap)

    def _add(self, entry: QueueEntry[T]) -> None:
        entry.is_queued = True
        heappush(self._heap, (entry.virtual_time, entry.arrival, entry))
        self._count_by_client[entry.client] = self._count_by_client.get(entry.client, 0) + 1
        self._length += 1

    def _discard(self, entry: QueueEntry[T]) -> None:
        entry.is_queued = False
        self._length -= 1
        if remaining := self._count_by_client[entry.client] - 1:
            self._count_by_client[entry.client] = remaining
        else:
            del self._count_by_client[entry.client]
            del self._last_time_by_client[entry.client]
