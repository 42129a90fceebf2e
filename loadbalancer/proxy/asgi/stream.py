"""One request that Hypercorn has read, and its answer on the way to the client.

Hypercorn calls this a stream, also with HTTP/1.1. It stands between one of its protocols and `ClientStream`,
the client of `serve`.
"""

import asyncio
from dataclasses import dataclass
from typing import Any, Protocol

from hypercorn.asyncio.worker_context import WorkerContext
from hypercorn.config import Config
from hypercorn.protocol.events import Body, EndBody, EndData, Event, Response, StreamClosed, Trailers

from loadbalancer.errors import BodyTooLargeError, LoadBalancerError
from loadbalancer.proxy.fast.common import Common, Connection
from loadbalancer.proxy.fast.http2.client_stream import ClientStream, StreamOwner
from loadbalancer.proxy.fast.http2.frames import ErrorCode
from loadbalancer.proxy.fast.http2.stream import HELD_ABOVE
from loadbalancer.proxy.fast.login import Login
from loadbalancer.proxy.headers import Header

PART = 64 * 1024
"""Bytes that are written at once. A client that takes them is alive."""


class Owner(Connection, Protocol):
    """The connection of requests."""

    lane: Common
    login: Login

    def write(self, data: bytes) -> None:
        """Write bytes to the client."""

    async def taken(self) -> None:
        """Wait until the client has taken most of the written bytes."""

    async def protocol_send(self, event: Any) -> None:
        """Carry out what Hypercorn wants."""

    def rest(self) -> None:
        """No request is in flight."""

    def abort(self, *, reset: bool = False) -> None:
        """End at once. `reset`: the client must not take that for an orderly end."""


class Speaker(StreamOwner, Protocol):
    """One of Hypercorn's protocols."""

    owner: Owner

    async def stream_send(self, event: Event) -> None:
        """Send an event of a stream."""


def hypercorn_parts(owner: Owner) -> tuple[Any, ...]:
    """Return what Hypercorn makes a protocol of. There is no ASGI application: `serve` takes its place."""
    config = Config()
    # Answers of replicas pass unchanged, and answers of the load balancer have a date already.
    config.include_server_header = config.include_date_header = False
    return None, config, WorkerContext(None), owner, {}, False, None, None, owner.protocol_send


@dataclass(frozen=True)
class Head(Response):
    """The head of an answer.

    Args:
        reason: The reason phrase; empty: the standard one.
        last: Whether the connection ends after the answer, if it has HTTP/1.1.
    """

    reason: bytes
    last: bool


class HypercornStream:
    """One request.

    Args:
        speaker: What has read the request.
        number: The number of the stream.
        client: Makes the client of `serve`.
        head_only: Whether the answer has no body, because the method is HEAD.
    """

    idle = False
    """Hypercorn asks for this."""

    def __init__(self, speaker: Speaker, number: int, client: type[ClientStream], *, head_only: bool) -> None:
        self.number = number
        self.head_only = head_only
        self.tunnel = False
        """Whether the stream carries another protocol, or is to."""
        self.lingers = False
        """Whether the whole answer is sent, and the request has not ended."""
        self.unread = 0
        """Bytes that have come, and that were not passed on."""
        self.client = client(speaker, self)
        self._speaker = speaker
        self._received = 0
        self._refused = self._ended = False
        self._queued = 0
        self._events: asyncio.Queue[Event] = asyncio.Queue()
        """The parts of the answer that wait for the client."""
        self._writing: asyncio.Task[None] | None = speaker.lane.spawn(self._write(), "answer", self._failed)

    # -- for Hypercorn -----------------------------------------------------------------------------------

    def refuse(self, error: LoadBalancerError) -> None:
        """Answer with an error, because the head is no request that can be served."""
        self._refused = True
        self._speaker.lane.accounting.refused(error.status)
        self.client.refuse(error)

    async def handle(self, event: Event) -> None:
        """Take what has come from the client."""
        if isinstance(event, StreamClosed):
            self.close()
            return
        data = bytes(getattr(event, "data", b""))
        self.unread += len(data)
        self._received += len(data)
        limit = self._speaker.lane.limits.body
        if 0 < limit < self._received and not self.tunnel:
            self.client.fail(BodyTooLargeError(limit))
        if self.tunnel or not self.client.request_whole:
            self.client.receive(data, [] if isinstance(event, (EndBody, EndData)) else None)
        else:
            self.client.regulate()  # Nobody needs it.

    def close(self) -> None:
        """The client has gone, or has cancelled the request, or has the whole answer."""
        writing, self._writing = self._writing, None
        if writing is not None:
            self._speaker.lane.cancel(writing)
        self.client.cancel()

    # -- for `ClientStream`: see `http2.stream.Stream` -------------------------------------------------------

    @property
    def held(self) -> bool:
        """Whether so much waits for the client that no more should be read from the replica."""
        return self._queued >= HELD_ABOVE

    @property
    def whole(self) -> bool:
        """Whether the answer ends with its head."""
        return self._ended and not self._queued

    def send_head(self, fields: list[Header]) -> None:
        """Send a head, informational or final. With HTTP/1.1, the status may have a reason phrase."""
        status, _, reason = fields[0][1].partition(b" ")
        last = self._refused or self._speaker.lane.closing or not self.client.request_whole
        self._events.put_nowait(Head(self.number, fields[1:], int(status), reason, last))

    def send_body(self, data: bytes) -> None:
        """Send a part of the body, or of another protocol."""
        if not self.head_only:
            self._queued += len(data)
            for start in range(0, len(data), PART):
                self._events.put_nowait(Body(self.number, data[start : start + PART]))

    def send_end(self, trailers: list[Header]) -> None:
        """End the answer."""
        self._ended = not trailers
        self._events.put_nowait(Trailers(self.number, trailers) if trailers else EndBody(self.number))
        self._events.put_nowait(StreamClosed(self.number))

    async def _write(self) -> None:
        """Send the parts of the answer as the client takes them."""
        event: Event | None = None
        while not isinstance(event, StreamClosed):
            event = await self._events.get()
            await self._speaker.owner.taken()
            if isinstance(event, StreamClosed):
                self._writing = None
            await self._speaker.stream_send(event)
            if isinstance(event, Body):
                self._queued -= len(event.data)
                self.client.moved()

    def _failed(self, error: BaseException) -> None:
        self._speaker.lane.defect(error)
        self._speaker.reset(self, ErrorCode.INTERNAL_ERROR)
