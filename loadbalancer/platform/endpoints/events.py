"""The endpoint `/lb/events`, which streams pool events as server-sent events (WHATWG HTML, section 9.2).

A reconnecting client sends `Last-Event-ID` and receives the events that it missed. If those are no longer in
the history, or the load balancer has restarted, the client receives the current state of all replicas
instead.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field
from quart import Quart, Response, request
from quart_schema import hide

from loadbalancer.admin.common.query_parsing import QueryInt, parse_query
from loadbalancer.admin.common.responses import dataclass_to_dict
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.endpoints.context import current_controller
from loadbalancer.telemetry.event_stream import MAX_EVENT_HISTORY, NumberedEvent

KEEP_ALIVE_SECONDS = 15.0
"""Idle time after which a keep-alive comment is sent on the event stream, so that proxies do not close the
connection.
"""


class EventsQuery(BaseModel):
    """Query parameters of `/lb/events`."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    recent: Annotated[QueryInt, Field(ge=0, le=MAX_EVENT_HISTORY)] = Field(
        0, description="number of past events to send before the full state"
    )
    traffic: bool = Field(
        False, description="also send per-replica traffic: first the history, then one sample per second"
    )


_ERROR_MESSAGES = {
    "extra_forbidden": "unknown parameter '{field}'; expected recent or traffic",
    "bool_parsing": "traffic must be true or false, not {value}",
    **dict.fromkeys(
        ("int_parsing", "less_than_equal"),
        f"recent must be a number from 0 to {MAX_EVENT_HISTORY}, not {{value}}",
    ),
}


def add_event_endpoints(app: Quart) -> None:

    @app.get("/lb/events")
    @hide
    async def stream() -> Response:
        """Stream the full state, followed by each new event, as server-sent events."""
        query = parse_query(EventsQuery, _ERROR_MESSAGES)
        last_event_id = request.headers.get("Last-Event-ID", "")
        return Response(
            _SseStream(current_controller(), query).generate(last_event_id),
            content_type="text/event-stream",
            headers={"Cache-Control": "no-store"},
        )


class _SseStream:
    """Generates the server-sent events of `/lb/events` for one connected client."""

    def __init__(self, controller: ServiceController, query: EventsQuery) -> None:
        self._pool = controller.pool
        self._events = controller.events
        self._sampler = controller.sampler
        self._query = query
        self._last_sent = 0
        """The sequence number of the last event that was sent to the client."""

    async def generate(self, last_event_id: str) -> AsyncIterator[bytes]:
        """Yield the events after `last_event_id`, and then each new event, encoded as server-sent events.

        `last_event_id` is empty for a client that connects for the first time.
        """
        listener = aiter(self._events.listen())
        next_event: asyncio.Future[Any] = asyncio.ensure_future(anext(listener, None))
        self._sampler.listener_count += self._query.traffic

        try:
            # The listener is registered before the state is read, so no event is lost.
            await asyncio.sleep(0)
            next_sample = self._sampler.next_sample
            async for chunk in self._replay(last_event_id):
                yield chunk

            while True:
                waiting = {next_event, next_sample} if self._query.traffic else {next_event}
                done, _ = await asyncio.wait(
                    waiting, timeout=KEEP_ALIVE_SECONDS, return_when=asyncio.FIRST_COMPLETED
                )
                if not done:
                    yield b": keep-alive\n\n"

                if next_sample in done:
                    sample, next_sample = next_sample.result(), self._sampler.next_sample
                    has_missed_samples = sample["count"] != self._sampler.rates.count
                    yield _encode_event("traffic", sample)

                    # In an overload, this stream can fall behind the sampler. The history fills the gap.
                    if has_missed_samples:
                        yield _encode_event("history", self._sampler.build_history_event())

                if next_event in done:
                    numbered: NumberedEvent | None = next_event.result()
                    if numbered is None:
                        return
                    if numbered.number > self._last_sent:
                        yield self._encode_numbered(numbered)
                    next_event = asyncio.ensure_future(anext(listener, None))
        finally:
            self._sampler.listener_count -= self._query.traffic
            next_event.cancel()
            await asyncio.wait({next_event})

    async def _replay(self, last_event_id: str) -> AsyncIterator[bytes]:
        """Yield the events that the client missed since `last_event_id`.

        If the client is new or those events are no longer stored, yield the requested number of recent events
        and the state of all replicas instead. The traffic history follows if the client asked for traffic.

        The state comes last and overwrites whatever the past events have changed, so the dashboard can handle
        past and live events in the same way.
        """
        missed = self._events.get_after(last_event_id)
        past = self._events.get_recent(self._query.recent) if missed is None else missed
        last_number = self._events.last_number
        state = await self._pool.describe() if missed is None else None
        for numbered in past:
            yield self._encode_numbered(numbered)
        if state is not None:
            await asyncio.sleep(0)  # With hundreds of replicas, each of these steps takes milliseconds.
            yield _encode_event("fleet", state, self._events.format_id(last_number))
        self._last_sent = last_number
        if self._query.traffic:
            await asyncio.sleep(0)
            yield _encode_event("history", self._sampler.build_history_event())

    def _encode_numbered(self, numbered: NumberedEvent) -> bytes:
        self._last_sent = numbered.number
        return _encode_event(
            str(numbered.event["event"]), numbered.event, self._events.format_id(numbered.number)
        )


def _encode_event(name: str, data: Any, id: str | None = None) -> bytes:
    id_line = f"id: {id}\n" if id is not None else ""
    text = json.dumps(data, ensure_ascii=False, separators=(",", ":"), default=dataclass_to_dict)
    return f"event: {name}\ndata: {text}\n{id_line}\n".encode(errors="backslashreplace")
