"""A client connection served by Hypercorn: socket I/O, deadlines and lingering close."""

import asyncio
import math
import weakref
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from hypercorn.events import Closed, Event, RawData, Updated
from hypercorn.protocol.h11 import H2ProtocolAssumedError

from loadbalancer.errors import LoadBalancerError
from loadbalancer.net.tcp_transport import LINGER_SECONDS, fail_unless_finished
from loadbalancer.proxy.core.context import ProxyContext
from loadbalancer.proxy.core.session import RequestStage
from loadbalancer.proxy.downstream.asgi.http1 import HypercornHttp1
from loadbalancer.proxy.downstream.asgi.http2 import HypercornHttp2
from loadbalancer.proxy.http2.frames import Http2ErrorCode, encode_goaway
from loadbalancer.proxy.message.peer import DownstreamPeer
from loadbalancer.proxy.message.response import encode_closing_response
from loadbalancer.proxy.transport.lingering_close import (
    MAX_LINGER_SECONDS,
    DeliveryProgress,
    LingeringClose,
    has_peer_closed,
    has_peer_reset,
)
from loadbalancer.proxy.upstream.pinned import PinnedConnection

MAX_READ_BYTES = 16 * 1024
"""The maximum number of bytes that are read from one connection in one event loop iteration."""


class _ClosedTransport(asyncio.WriteTransport):
    """A stub that replaces a closed transport, so that the real transport and its TLS buffers are freed at
    once.

    Hypercorn's objects form reference cycles, so only the garbage collector frees them. The TLS buffers
    cannot wait for that, because they are large and their size does not trigger a collection.
    """

    def is_closing(self) -> bool:
        return True

    def can_write_eof(self) -> bool:
        return False

    def abort(self) -> None:
        """Do nothing, because the transport is already closed."""


class HypercornConnection(asyncio.StreamReaderProtocol):
    """A client connection whose HTTP is handled by Hypercorn.

    Args:
        context: The shared state of the proxy server.
        source: The client address from the PROXY protocol header, or empty if there is none.
    """

    peer: DownstreamPeer
    transport: asyncio.WriteTransport
    _protocol: HypercornHttp1 | HypercornHttp2
    _writer: asyncio.StreamWriter

    def __init__(self, context: ProxyContext, source: str = "") -> None:
        super().__init__(asyncio.StreamReader(), self._on_connected)
        self.context = context
        self.pinned = PinnedConnection()
        self._deadline = math.inf
        """The deadline for the next request, or for closing the connection."""
        self._source = source
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_half_closed = False
        """Whether the client has closed its sending side and is waiting for the last response."""
        self._has_served = False
        """Whether the connection has served a request."""
        self._is_closing = False
        """Whether the connection is closing, in which case further input is discarded."""
        self._lingering_close = LingeringClose()
        self._delivery = DeliveryProgress()

    def _on_connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writer, self.transport = writer, writer.transport
        fail_unless_finished(self.transport)

        tls = writer.get_extra_info("ssl_object")
        self.peer = self.context.make_peer(weakref.proxy(writer), self._source, tls)
        is_http2 = tls is not None and tls.selected_alpn_protocol() == "h2"
        self._protocol = HypercornHttp2(self) if is_http2 else HypercornHttp1(self)
        self._deadline = self.context.now + (
            LINGER_SECONDS if self.context.is_draining else self.context.limits.idle_timeout
        )

        try:
            self.context.admit(self)
        except LoadBalancerError as error:
            self.context.accounting.count_rejected(error.status)
            rejection = encode_closing_response(self.context.router.build_rejection(error, self.peer.scheme))
            self.write(
                encode_goaway(0, Http2ErrorCode.ENHANCE_YOUR_CALM, str(error)) if is_http2 else rejection
            )
            self.close_gracefully()

        if is_http2:
            self.context.set_connection_kind(self, "http2")
        self.spawn(self._read_loop, reader)

    async def _read_loop(self, reader: asyncio.StreamReader) -> None:
        """Pass the client's data to Hypercorn's HTTP/1.1 or HTTP/2 protocol until EOF."""
        await self._protocol.initiate()
        with suppress(OSError):
            while data := await reader.read(MAX_READ_BYTES):
                self.context.counters.bytes_received += len(data)
                if self._is_closing:
                    self._deadline = self._lingering_close.extend(self.context.now)
                    continue
                try:
                    await self._protocol.handle(RawData(data))
                except H2ProtocolAssumedError as error:
                    self._protocol = HypercornHttp2(self)
                    self.context.set_connection_kind(self, "http2")
                    await self._protocol.initiate()
                    await self._protocol.handle(RawData(error.data))
                if len(data) == MAX_READ_BYTES:
                    await asyncio.sleep(0)
                del data  # An idle connection would otherwise keep the buffer alive.
                await self.wait_writable()
        self._on_client_eof()

    def eof_received(self) -> bool:
        """Keep even a TLS connection open until `_read_loop` has passed on the data that precedes EOF."""
        super().eof_received()
        return True

    def _on_client_eof(self) -> None:
        """Handle EOF from the client, which may still be waiting for tunnel data or for its response."""
        streams = self._protocol.in_flight
        tunnels = [stream for stream in streams if stream.stage is RequestStage.TUNNEL]
        self._is_half_closed = bool(tunnels) or self._is_awaiting_response()
        if not streams:
            self._close()
        elif not self._is_half_closed:
            self._abandon_requests()
        for stream in tunnels:
            stream.receive(b"", [])

    def _abandon_requests(self) -> None:
        """End the connection of a client that has left. Its earlier responses are still delivered."""
        streams = self._protocol.in_flight
        # A stream whose handler has returned still has a part of its response in its queue.
        if any(stream.is_responding or stream.stage is RequestStage.NO_REQUEST for stream in streams):
            self.abort()
            return
        for stream in streams:
            stream.close()
        self._close()

    def _is_awaiting_response(self) -> bool:
        """Return whether a client that has half-closed its connection is assumed to be still waiting for a
        response. See `DownstreamSession.is_presumed_gone`.
        """
        has_upload = any(stream.body is not None for stream in self._protocol.in_flight)
        can_half_close = (has_upload or self._writer.can_write_eof()) and (
            self.context.limits.half_close or isinstance(self._protocol, HypercornHttp1)
        )
        return can_half_close and not all(stream.is_presumed_gone() for stream in self._protocol.in_flight)

    # Interface for Hypercorn and the streams

    def spawn(self, work: Callable[..., Coroutine[Any, Any, None]], *args: Any) -> None:
        """Run a coroutine function in a task that is cancelled when the connection closes."""
        self._tasks.add(self.context.spawn(work(*args), "connection", self.handle_internal_error))

    async def protocol_send(self, event: Event) -> None:
        """Handle an event from Hypercorn: write bytes to the client, close the connection, or mark it as
        idle.
        """
        if isinstance(event, RawData):
            self.write(event.data)
        elif isinstance(event, Closed):
            self.close_gracefully()
        elif isinstance(event, Updated) and event.idle:
            self.mark_idle()

    def mark_idle(self) -> None:
        """Start the idle timeout, because no request is in flight any more. If the server is draining or the
        client has half-closed the connection, close the connection. In a hot restart, the next request may be
        in transit, so it gets `LINGER_SECONDS`.
        """
        context = self.context
        self._has_served = True
        self._deadline = context.now + (
            LINGER_SECONDS if context.is_replaced else context.limits.idle_timeout
        )
        if (context.is_draining and not context.is_replaced) or self._is_half_closed:
            self.close_gracefully()

    def write(self, data: bytes) -> None:
        if data and not self._is_closing and not self.transport.is_closing():
            self.context.counters.bytes_sent += len(data)
            self._delivery.reset()  # The traffic of other streams must not keep a stalled one open.
            self._writer.write(data)

    async def wait_writable(self) -> None:
        """Wait until the write buffer has drained below its low-water mark."""
        with suppress(ConnectionError):
            await self._writer.drain()

    # Closing and timeouts

    def connection_lost(self, error: Exception | None) -> None:
        """Abort the in-flight requests and release the connection's resources."""
        super().connection_lost(None)  # A stored error would keep its traceback frames alive.
        self._deadline, self._is_closing = math.inf, True
        self.context.unregister(self)
        for stream in self._protocol.in_flight:
            stream.close()
        while self._tasks:
            self.context.cancel(self._tasks.pop())
        self.pinned.close()
        self.transport = _ClosedTransport()
        self._writer = asyncio.StreamWriter(self.transport, self, None, asyncio.get_running_loop())

    def drain(self) -> None:
        """Stop accepting requests, and close the connection when its in-flight requests have finished.

        A connection that has not served a request yet stays open for `LINGER_SECONDS`, because its first
        request may be in transit. In a hot restart, the same goes for the next request of any connection.
        """
        self._protocol.drain()
        if self._has_served and self._protocol.in_flight:
            return
        if self._has_served and not self.context.is_replaced:
            self.close_gracefully()
        else:
            self._deadline = min(self._deadline, self.context.now + LINGER_SECONDS)

    def close_gracefully(self) -> None:
        """Start a lingering close, so that the client can read everything that was written.

        Closing a socket with unread data makes the kernel reset the connection, and the client may lose the
        response (RFC 9112, section 9.6). The sending side is therefore closed first, and further input is
        discarded.
        """
        if self._is_closing:
            return
        self._is_closing = True
        for stream in self._protocol.in_flight:
            stream.close()
        if self._is_half_closed or not self._writer.can_write_eof():
            self._close()
        elif not self.transport.is_closing():
            self._writer.write_eof()
            self._deadline = self._lingering_close.extend(self.context.now, MAX_LINGER_SECONDS)

    def _close(self) -> None:
        self._deadline = math.inf  # The transport has its own timeout.
        self.transport.close()

    @property
    def deadline(self) -> float:
        """The time at which the server next calls `handle_timeout`. While any stream is open, that time is
        always in the past, because each stream has its own deadline to check.
        """
        return -math.inf if self._protocol.in_flight else self._deadline

    def handle_timeout(self) -> None:
        """Time out the streams whose deadlines have passed, and close the connection if its own deadline has
        passed.
        """
        streams, cutoff = self._protocol.in_flight, self.context.previous_tick
        if self.is_disconnected and any(stream.stage is not RequestStage.TUNNEL for stream in streams):
            self.abort()
        for stream in [stream for stream in streams if stream.deadline < cutoff]:
            stream.handle_timeout()
        if cutoff < self._deadline or self.transport.is_closing():
            return
        if self._is_closing:
            self._close()
        elif not streams:
            self.close_gracefully()

    def check_delivery(self) -> None:
        streams = self._protocol.in_flight
        if streams and self._delivery.has_advanced(self.transport):
            for stream in streams:
                stream.on_client_progress()

    def abort(self) -> None:
        self.transport.abort()

    def handle_internal_error(self, error: BaseException) -> None:
        """Log an unexpected exception and abort the connection."""
        self.context.log_internal_error(error)
        self.abort()

    @property
    def is_disconnected(self) -> bool:
        """Whether the client has disconnected, even if the event loop has not reported it yet."""
        if isinstance(self._protocol, HypercornHttp1) and any(
            not stream.is_request_complete and stream.stage is not RequestStage.QUEUED
            for stream in self._protocol.in_flight
        ):
            return has_peer_reset(self.transport)  # Only reading shows whether all data has preceded a FIN.
        return (
            not self.context.limits.half_close
            and has_peer_closed(self.transport)
            and not self._is_awaiting_response()
        )
