"""Lets a page see a replica's value and the gossip that has reached it, without changing either.

A replica records a message where its fate is known: when it has merged the message, or when its simulated
partition has dropped it. Messages that bring nothing new are left out.

`GET /replication` reports each replica's `replica_timestamp` and `value_timestamp`, the updates that it
`lacks`, and those that are `pending`. Its `refusals` are the error codes of its last 50 refused requests, by
their `X-Request-Id`. These reports cross a simulated partition.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import count
from typing import Any

from server.cluster.endpoints import endpoint
from server.cluster.surroundings import Envelope, Kind
from server.lazy.messages import Gossip, UpdateRecord
from server.replicated.node import ReplicatedNode
from server.replicated.progress import GetProgress, GossipEvent, Inspection, Progress

MAX_REPORTED_MESSAGES = 12
MAX_REPORTED_UPDATES = 3
"""The earlier updates of a message are only counted."""


@dataclass(frozen=True)
class Inspector:
    """Presents the data of one service in `GET /replication`.

    Args:
        parameters: The query parameters that together name one value, such as a user and a film.
        read_value: Takes a node and the values of these parameters, and returns what the node holds.
        render_update: Converts an update to the JSON values that a client sees.
    """

    parameters: tuple[str, ...]
    read_value: Callable[..., object]
    render_update: Callable[[Any], object]


class InspectableNode(ReplicatedNode):
    """A node that adds a value and its latest gossip to its `Progress` on request."""

    def __init__(self, *args: Any, inspector: Inspector | None = None, **options: Any) -> None:
        super().__init__(*args, **options)
        self._inspector = inspector
        self._events: deque[GossipEvent] = deque(maxlen=MAX_REPORTED_MESSAGES)
        self._event_numbers = count(1)

    @endpoint(GetProgress)
    def report_progress(self, message: GetProgress, sender: str) -> Progress:
        """Respond with what this replica has now. Unlike a query, this fetches no missing updates."""
        progress = super().report_progress(message, sender)
        if not message.key or self._inspector is None:
            return progress

        render = self._inspector.render_update
        events = [replace(event, updates=list(map(render, event.updates))) for event in self._events]
        value = self._inspector.read_value(self, *message.key)
        return replace(progress, inspection=Inspection(value, events))

    def receive(self, envelope: Envelope) -> None:
        self._record_if_dropped(envelope.message, self.id)
        super().receive(envelope)

    def _post(self, to: str, kind: Kind, number: int, name: str, message: Any) -> None:
        self._record_if_dropped(message, to)
        super()._post(to, kind, number, name, message)

    def _take(self, gossip: Gossip, *, joining: bool = False) -> None:
        before = self.replica.row()
        super()._take(gossip, joining=joining)
        after = self.replica.row()

        if after != before:
            new_records = [
                record
                for part, records in gossip.records.items()
                for record in records
                if before.timestamp.get(part, 0) < record.number <= after.timestamp.get(part, 0)
            ]
            self._events.append(self._build_event(gossip, self.id, new_records, is_dropped=False))

    def _record_if_dropped(self, message: object, recipient: str) -> None:
        if not isinstance(message, Gossip) or self._allows_message(Gossip.__name__):
            return

        records = [record for part in message.records.values() for record in part]
        if not records and message.snapshot is None:
            return

        # A sender retries until the partition heals, which must not crowd out the other messages.
        event = self._build_event(message, recipient, records, is_dropped=True)
        for earlier in list(self._events):
            if earlier.is_dropped and (earlier.sender, earlier.recipient) == (event.sender, recipient):
                self._events.remove(earlier)
                if (earlier.count, earlier.updates) == (event.count, event.updates):
                    event = replace(event, time=earlier.time)
        self._events.append(event)

    def _build_event(
        self, gossip: Gossip, recipient: str, records: Sequence[UpdateRecord], *, is_dropped: bool
    ) -> GossipEvent:
        latest = sorted(records, key=lambda record: record.clock)[-MAX_REPORTED_UPDATES:]
        return GossipEvent(
            number=next(self._event_numbers),
            time=self._wall_clock(),
            sender=gossip.sender,
            recipient=recipient,
            is_dropped=is_dropped,
            has_snapshot=gossip.snapshot is not None,
            count=len(records),
            updates=[record.update for record in latest],
        )
