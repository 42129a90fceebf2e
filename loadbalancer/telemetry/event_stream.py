"""The event stream behind `/lb/events`: broadcasts pool events to any number of listeners.

Each event has an ID of the form `RUN-NUMBER`. RUN changes whenever the load balancer restarts, and NUMBER
counts from 1. Recent events are retained, so that a listener can catch up after reconnecting. A listener that
is too slow is disconnected, so publishing an event never blocks.
"""

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any, NamedTuple

from loadbalancer.util.clock_and_random import WallClock, new_token, wall_time

MAX_UNREAD_EVENTS = 256
"""Maximum unread events per listener. A listener that falls further behind is disconnected."""

MAX_EVENT_HISTORY = 1000
"""Number of recent events to retain."""

Event = Mapping[str, Any]


class NumberedEvent(NamedTuple):
    """An event with its sequence number."""

    number: int
    event: Event


class EventStream:
    """Broadcasts published events to all listeners and retains the most recent events.

    Args:
        clock: Returns the Unix time in seconds.
        run_id: The prefix of event IDs, which must differ after each restart. If it is empty, a random prefix
            is generated.
    """

    def __init__(self, clock: WallClock = wall_time, run_id: str = "") -> None:
        self._clock = clock
        self._run_id = run_id or new_token(4)
        self.last_number = 0
        """The sequence number of the latest event, or 0 if there is none yet."""
        self._history: deque[NumberedEvent] = deque(maxlen=MAX_EVENT_HISTORY)
        self._listeners: set[asyncio.Queue[NumberedEvent | None]] = set()
        self._is_closed = False
        self.sinks: list[Callable[[Event], None]] = []
        """Callbacks that receive every event. They must not block."""

    def publish(self, event: Event) -> None:
        """Add a UTC `time` field to a JSON-serializable event and broadcast it without blocking."""
        event = {**event, "time": _format_timestamp(self._clock())}
        self.last_number += 1
        numbered = NumberedEvent(self.last_number, event)
        self._history.append(numbered)
        for sink in self.sinks:
            sink(event)
        for queue in tuple(self._listeners):
            if queue.qsize() >= MAX_UNREAD_EVENTS:
                self._disconnect(queue)
            else:
                queue.put_nowait(numbered)

    def format_id(self, number: int) -> str:
        """Return the event ID for a sequence number. Number 0 is the position before the first event."""
        return f"{self._run_id}-{number}"

    def get_after(self, id: str) -> list[NumberedEvent] | None:
        """Return the events that were published after the event with this ID, for a client that reconnects.

        Returns:
            The events, oldest first. None if the ID is invalid or predates a restart, or if some of the
            events are no longer retained.
        """
        run_id, _, digits = id.partition("-")
        if run_id != self._run_id or not (digits.isascii() and digits.isdigit() and len(digits) <= 15):
            return None
        number = int(digits)
        if number > self.last_number or self.last_number - number > len(self._history):
            return None
        return self.get_recent(self.last_number - number)

    def get_recent(self, count: int) -> list[NumberedEvent]:
        """Return up to `count` of the most recent events, oldest first."""
        history = tuple(self._history)
        return list(history[max(0, len(history) - count) :])

    async def listen(self) -> AsyncIterator[NumberedEvent]:
        """Yield new events until the stream is closed or the caller has left `MAX_UNREAD_EVENTS` events
        unread.
        """
        if self._is_closed:
            return
        queue: asyncio.Queue[NumberedEvent | None] = asyncio.Queue()
        self._listeners.add(queue)
        try:
            while (numbered := await queue.get()) is not None:
                yield numbered
        finally:
            self._listeners.discard(queue)

    def close(self) -> None:
        """Disconnect all listeners after they have received the events published so far."""
        self._is_closed = True
        for queue in tuple(self._listeners):
            self._disconnect(queue)

    def _disconnect(self, queue: "asyncio.Queue[NumberedEvent | None]") -> None:
        self._listeners.discard(queue)
        queue.put_nowait(None)


def _format_timestamp(seconds: float) -> str:
    """Format a Unix time as an RFC 3339 timestamp in UTC, with milliseconds."""
    whole_seconds, milliseconds = divmod(round(seconds * 1000), 1000)
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(whole_seconds)) + f".{milliseconds:03}Z"
