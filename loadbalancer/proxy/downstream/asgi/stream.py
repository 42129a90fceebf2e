"""The downstream session for one request that Hypercorn has parsed, with its queue of response events.

Hypercorn calls each request a stream, even in HTTP/1.1.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Protocol

from hypercorn.asyncio.worker_context import WorkerContext
from hypercorn.config import Config
from hypercorn.protocol.events import Body, EndBody, EndData, Event, Response, StreamClosed, Trailers

from loadbalancer.errors import BodyTooLargeError
from loadbalancer.proxy.core.context import DownstreamConnection, ProxyContext
from loadbalancer.proxy.core.session import NO_REQUEST
from loadbalancer.proxy.downstream.stream import DownstreamStream
from loadbalancer.proxy.http2.stream import HIGH_WATER_BYTES
from loadbalancer.proxy.message.raw_head import Header, parse_headers
from loadbalancer.proxy.upstream.pinned import PinnedConnection

MAX_WRITE_BYTES = 64 * 1024
"""The maximum size of one write to the client. The client's timeout restarts after each write that completes.
"""


class StreamOwner(DownstreamConnection, Protocol):
    """The methods of `HypercornConnection` that its streams and HTTP protocols use."""

    context: ProxyContext
    pinned: PinnedConnection

    def write(self, data: bytes) -> None:
        """Write data to the client, unless the connection is closing."""

    async def wait_writable(self) -> None:
        """Wait until the write buffer has drained below its low-water mark."""

    async def protocol_send(self, event: Any) -> None:
        """Handle an event from Hypercorn: write bytes to the client, close the connection, or mark it as
        idle.
        """

    def mark_idle(self) -> None:
        """Record that no request is in flight."""


def build_protocol_args(owner: StreamOwner) -> tuple[Any, ...]:
    """Return the constructor arguments for Hypercorn's `H11Protocol` or `H2Protocol`. They include no ASGI
    application, because `handle_request` serves the requests.
    """
    config = Config()
    # Upstream responses must pass through unchanged, and local responses already have a Date header.
    config.include_server_header = config.include_date_header = False
    return None, config, WorkerContext(None), owner, {}, False, None, None, owner.protocol_send


@dataclass(frozen=True)
class ResponseHeadEvent(Response):
    """Hypercorn's `Response` event, extended with the reason phrase of the status line.

    `closes_connection` says whether an HTTP/1.1 connection closes after the response.
    """

    reason: bytes
    closes_connection: bool


class HypercornStream(DownstreamStream):
    """One request on a Hypercorn connection.

    Args:
        owner: The connection.
        stream_id: Hypercorn's stream ID.
        send: Passes a stream event to Hypercorn for sending.
    """

    idle = False
    """Always false. Hypercorn reads this attribute to find out whether a stream has a request in progress."""

    def __init__(self, owner: StreamOwner, stream_id: int, send: Callable[[Event], Awaitable[None]]) -> None:
        super().__init__(owner.context)
        self.owner = owner
        self.stream_id = stream_id
        self.unread_bytes = 0
        """The number of request body bytes that have been received but not forwarded yet."""
        self.is_response_sent = False
        """Whether the entire response has been sent."""
        self._received_bytes = 0
        self._has_ended = False
        self._queued_bytes = 0
        self._events: asyncio.Queue[Event] = asyncio.Queue()
        """The response events that are waiting to be written."""
        self._writer_task: asyncio.Task[None] | None = self.context.spawn(
            self._write_loop(send), "response writer", self._on_writer_failed
        )

    # Interface for Hypercorn

    async def handle(self, event: Event) -> None:
        """Handle an event from Hypercorn: request body data, the end of the request body, or the closing of
        the stream.
        """
        if isinstance(event, StreamClosed):
            self.close()
            return
        data = bytes(getattr(event, "data", b""))
        self.unread_bytes += len(data)
        self._received_bytes += len(data)
        limit = self.context.limits.max_body
        if 0 < limit < self._received_bytes and not self.is_tunnel:
            self.fail(BodyTooLargeError(limit))
        if self.is_tunnel or not self.is_request_complete:
            self.receive(data, [] if isinstance(event, (EndBody, EndData)) else None)
        else:
            self.apply_backpressure()  # The data is discarded.

    def close(self) -> None:
        """Close the stream after a disconnect, a cancellation or a complete response."""
        writer_task, self._writer_task = self._writer_task, None
        if writer_task is not None:
            self.context.cancel(writer_task)
        self.cancel()

    @property
    def ends_with_head(self) -> bool:
        """Whether the response has ended and has no body data or trailers to send, so that its head can end
        the stream.
        """
        return self._has_ended and not self._queued_bytes

    # `DownstreamStream` implementation

    @property
    def is_disconnected(self) -> bool:
        return self.owner.is_disconnected

    @property
    def is_lingering(self) -> bool:
        return self.is_response_sent

    def _write(self, head: bytes, body: bytes, trailers: list[Header] | None) -> None:
        if head:
            _, status, reason = head.partition(b"\r")[0].split(b" ", 2)
            closes_connection = (
                self.stage is NO_REQUEST or self.context.is_draining or not self.is_request_complete
            )  # NO_REQUEST means that the request was rejected.
            self._events.put_nowait(
                ResponseHeadEvent(self.stream_id, parse_headers(head), int(status), reason, closes_connection)
            )
        self._queued_bytes += len(body)
        for start in range(0, len(body), MAX_WRITE_BYTES):
            self._events.put_nowait(Body(self.stream_id, body[start : start + MAX_WRITE_BYTES]))
        if trailers is not None:
            self._has_ended = not trailers
            self._events.put_nowait(
                Trailers(self.stream_id, trailers) if trailers else EndBody(self.stream_id)
            )
            self._events.put_nowait(StreamClosed(self.stream_id))
        elif self._queued_bytes >= HIGH_WATER_BYTES and not self.is_write_paused:
            self.set_write_paused(True)

    async def _write_loop(self, send: Callable[[Event], Awaitable[None]]) -> None:
        """Send the queued response events as fast as the client reads them."""
        event: Event | None = None
        while not isinstance(event, StreamClosed):
            event = await self._events.get()
            await self.owner.wait_writable()
            if isinstance(event, StreamClosed):
                self._writer_task = None
            await send(event)
            if isinstance(event, Body):
                self._queued_bytes -= len(event.data)
                self.on_data_sent(self._queued_bytes >= HIGH_WATER_BYTES)

    def _on_writer_failed(self, error: BaseException) -> None:
        self.context.log_internal_error(error)
        self.abort_response()
