"""The asyncio protocol for an HTTP/2 client connection. It moves bytes between the socket and
`Http2ServerState`.

Each request gets its own `DownstreamStream`.
"""

import math
from enum import Enum, auto
from typing import Any, Final

from loadbalancer.net.tcp_transport import get_tcp_transport
from loadbalancer.proxy.core.context import ProxyContext
from loadbalancer.proxy.core.session import log_stalled_client
from loadbalancer.proxy.downstream.stream import DownstreamStream
from loadbalancer.proxy.http2.connection import CLOSED, DRAINING
from loadbalancer.proxy.http2.frames import Http2ErrorCode, format_error_code
from loadbalancer.proxy.http2.server import Http2ServerState, RequestChunk
from loadbalancer.proxy.http2.stream import Http2Stream, Http2StreamState
from loadbalancer.proxy.message.peer import DownstreamPeer
from loadbalancer.proxy.message.raw_head import Header
from loadbalancer.proxy.transport.batching import FAIR_SHARE_BYTES, BatchedTransport, BatchReceiver
from loadbalancer.proxy.transport.http2_transport import Http2FrameWriter
from loadbalancer.proxy.transport.lingering_close import DeliveryProgress, has_peer_closed


class _WaitReason(Enum):
    """The event that the connection is waiting for, which determines its timeout."""

    STREAMS = auto()
    """The connection is waiting for its streams to finish. Each stream has its own deadline."""
    HEAD = auto()
    """The connection is waiting for the rest of a header block or of the client preface."""
    REQUEST = auto()
    """The connection is waiting for the next request."""
    WRITABLE = auto()
    """The connection is waiting for the client to resume reading."""
    CLOSE = auto()
    """The connection is waiting for its socket to finish closing."""


# Enum member lookups are slow, so the hot path uses these constants.
_STREAMS: Final = _WaitReason.STREAMS
_HEAD: Final = _WaitReason.HEAD
_REQUEST: Final = _WaitReason.REQUEST
_WRITABLE: Final = _WaitReason.WRITABLE
_CLOSE: Final = _WaitReason.CLOSE
_STREAM_CLOSED: Final = Http2StreamState.CLOSED


class Http2DownstreamConnection(Http2FrameWriter, BatchReceiver):
    """An HTTP/2 client connection. It takes exclusive ownership of `transport`."""

    def __init__(self, context: ProxyContext, peer: DownstreamPeer, transport: BatchedTransport) -> None:
        self.context = context
        self.peer = peer
        self.server_state = Http2ServerState(context.make_request_reader(peer))
        """The sans-I/O state machine that parses the requests."""
        super().__init__(self.server_state, transport.detach(), context.batch)
        self._read_transport = transport
        """The wrapper through which reading is paused and resumed. It is taken over from the HTTP/1.1
        connection, which may already have paused reading.
        """
        self._sessions: dict[Http2Stream, DownstreamStream] = {}
        self.deadline = -math.inf
        """The time at which the server next calls `handle_timeout`. While any stream is open, that time is
        always in the past, because each stream has its own deadline to check.
        """
        self._wait_reason = _HEAD
        self._wait_deadline = context.now + context.limits.head_timeout
        self._delivery = DeliveryProgress()
        self._is_drain_announced = False

    def start(self, early_data: bytes) -> None:
        """Take over the socket and process `early_data`, the bytes that the client has already sent."""
        self._transport.set_protocol(self)
        tcp = get_tcp_transport(self._transport)
        if tcp is not None:
            tcp.lingers = True  # This also lets the client read a GOAWAY (RFC 9113, section 5.4.1).
        self.flush_soon()
        if early_data:
            self.data_received(early_data)

    # asyncio.Protocol

    def data_received(self, data: bytes) -> None:
        self._batch.receive(self, data, True)

    def read(self, data: bytes) -> dict[Http2Stream, RequestChunk] | None:
        if len(data) > FAIR_SHARE_BYTES:
            data = self._read_transport.take_fair_share(data, FAIR_SHARE_BYTES, self.data_received)
        self.context.byte_counters.bytes_received += len(data)
        return None if self.machine.state is CLOSED else self.server_state.receive(data, self.context.now)

    def deliver(self, parsed: Any) -> None:
        chunks: dict[Http2Stream, RequestChunk] = parsed
        if self.machine.faults:
            self._log_faults()
        if chunks and self._wait_reason in (_REQUEST, _HEAD) and not self.machine.is_reading_head:
            # Restart the timeout, even if these requests finish before `_update_deadline` sees them.
            self._wait_reason, self._wait_deadline = _STREAMS, math.inf
        for stream, chunk in chunks.items():
            try:
                self._handle_chunk(stream, chunk)
            except Exception as error:
                (self._sessions.get(stream) or self).handle_internal_error(error)
        self._drop_closed()
        self.flush_soon()

    def eof_received(self) -> bool:
        """Treat EOF as a disconnect unless `--half-close` is set, as in HTTP/1.1."""
        self._batch.process_pending(self)
        if not self.context.limits.half_close:
            self._cancel_sessions()
            return False
        self.machine.drain()
        self.flush_soon()
        return bool(self._sessions) and self._transport.can_write_eof()

    @property
    def is_disconnected(self) -> bool:
        """Whether the client has disconnected, even if the event loop has not reported it yet."""
        return not self.context.limits.half_close and has_peer_closed(self._transport)

    def connection_lost(self, error: Exception | None) -> None:
        self.machine.state = CLOSED
        self._cancel_sessions()
        self.context.unregister(self)

    def pause_writing(self) -> None:
        self._is_write_paused = True
        self._update_deadline()

    def resume_writing(self) -> None:
        self._is_write_paused = False
        self._update_deadline()  # The client made progress, so its timeout restarts if writing pauses again.
        self._flush()

    # Interface for the server

    def handle_timeout(self) -> None:
        """Time out the streams whose deadlines have passed, and then the connection if its own deadline has
        passed.
        """
        cutoff = self.context.previous_tick
        for session in [session for session in self._sessions.values() if session.deadline < cutoff]:
            try:
                session.handle_timeout()
            except Exception as error:
                session.handle_internal_error(error)
        self._drop_closed()
        if self._wait_deadline < cutoff:
            self._handle_connection_timeout()

    def _handle_connection_timeout(self) -> None:
        reason = self._wait_reason
        if reason is _HEAD:
            self.machine.fail_for_fault(Http2ErrorCode.NO_ERROR, "the request head was not received in time")
            self._log_faults()
            self._cancel_sessions()
            self.flush_soon()
        elif reason is _REQUEST:
            self.drain()
        else:
            if reason is _WRITABLE:
                log_stalled_client(self.context.limits.idle_timeout)
            self.abort()

    def check_delivery(self) -> None:
        if (self._sessions or self._is_write_paused) and self._delivery.has_advanced(self._transport):
            if self._wait_reason is _WRITABLE:
                self._wait_deadline = self.context.now + self.context.limits.idle_timeout
            for session in self._sessions.values():
                session.on_client_progress()

    def drain(self) -> None:
        """Stop accepting requests, and close the connection when its in-flight requests have finished."""
        self._batch.process_pending(self)
        if self.context.is_replaced and not self._is_drain_announced:
            self._is_drain_announced = True  # The server calls this method again.
            self.machine.announce_drain()
        else:
            self.machine.drain()
        self.flush_soon()

    def reject(self, message: str) -> None:
        """Close a connection that exceeds a connection limit, with `message` in the GOAWAY frame."""
        self.machine.fail(Http2ErrorCode.ENHANCE_YOUR_CALM, message)
        self.flush_soon()

    def abort(self) -> None:
        self._transport.abort()

    def handle_internal_error(self, error: BaseException) -> None:
        """Log an unexpected exception and close the connection with INTERNAL_ERROR."""
        self.context.log_internal_error(error)
        self.machine.fail(Http2ErrorCode.INTERNAL_ERROR)
        self._cancel_sessions()
        self.flush_soon()

    # Interface for the streams

    def reset(self, stream: Http2Stream, code: Http2ErrorCode) -> None:
        """Reset a stream and drop its session."""
        self.machine.streams.reset(stream, code)
        self._sessions.pop(stream, None)
        self.flush_soon()

    def mark_consumed(self, stream: Http2Stream) -> None:
        """Grant the client flow control credit for all data received on the stream, because that data has
        been forwarded or discarded.
        """
        self.machine.streams.mark_consumed(stream, stream.unread_bytes)
        self.flush_soon()

    # Internals

    def _log_faults(self) -> None:
        context = self.context
        for fault in self.machine.take_faults():
            log = context.ended_connection_log if fault.ends_connection else context.reset_stream_log
            log.log(
                protocol="HTTP/2",
                address=self.peer.address,
                reason=fault.reason,
                error=format_error_code(fault.code),
            )

    def _handle_chunk(self, stream: Http2Stream, chunk: RequestChunk) -> None:
        session = self._sessions.get(stream)
        if stream.state is _STREAM_CLOSED:
            return  # The client has cancelled the request.
        if chunk.error is not None:
            if session is not None:
                session.fail(chunk.error)  # This has no effect once the response has been sent.
                return
            session = self._sessions[stream] = _Http2StreamSession(self, stream)
            session.reject(chunk.error, chunk.rejected)
        elif chunk.request is not None:
            session = self._sessions[stream] = _Http2StreamSession(self, stream)
            session.start_handler(chunk.request, chunk.body, chunk.trailers)
        elif session is not None:
            session.receive(chunk.body, chunk.trailers)
        else:
            self.mark_consumed(stream)

    def _flush(self) -> None:
        if self.machine.state is CLOSED:
            self._cancel_sessions()
        super()._flush()

    def _count_sent(self, size: int) -> None:
        self.context.byte_counters.bytes_sent += size
        self._delivery.reset()  # The traffic of other streams must not keep a stalled one open.

    def _on_stream_progress(self, stream: Http2Stream) -> None:
        session = self._sessions.get(stream)
        if session is not None and stream.state is _STREAM_CLOSED:
            del self._sessions[stream]
            session.cancel()
        elif session is not None:
            session.on_data_sent(stream.is_backlogged)

    def _on_flushed(self) -> None:
        self._drop_closed()
        self._close_if_done()
        self._update_deadline()

    def _drop_closed(self) -> None:
        """Cancel and remove the sessions of closed streams."""
        if len(self._sessions) != len(self.machine.streams.open):
            open_streams = self.machine.streams.open
            for stream in [stream for stream in self._sessions if stream.stream_id not in open_streams]:
                self._sessions.pop(stream).cancel()

    def _close_if_done(self) -> None:
        machine, transport = self.machine, self._transport
        if self._wait_reason is _CLOSE or transport.is_closing() or machine.output.has_data:
            return
        if machine.state is CLOSED or (machine.state is DRAINING and not self._sessions):
            self._wait_reason = _CLOSE
            self.deadline = self._wait_deadline = math.inf  # The transport has its own timeout.
            transport.close()

    def _update_deadline(self) -> None:
        """Work out what the connection is waiting for (`_WaitReason`), and restart its timeout if that has
        changed.
        """
        if self._wait_reason is _CLOSE:
            return
        limits = self.context.limits
        if self._is_write_paused:
            reason, seconds = _WRITABLE, limits.idle_timeout
        elif self.machine.is_reading_head:
            reason, seconds = _HEAD, limits.head_timeout
        elif self._sessions:
            reason, seconds = _STREAMS, math.inf
        else:
            reason, seconds = _REQUEST, limits.idle_timeout
        if reason is not self._wait_reason:
            self._wait_reason, self._wait_deadline = reason, self.context.now + seconds
        self.deadline = -math.inf if self._sessions else self._wait_deadline

    def _cancel_sessions(self) -> None:
        sessions = list(self._sessions.values())
        self._sessions.clear()
        for session in sessions:
            try:
                session.cancel()
            except Exception as error:
                self.context.log_internal_error(error)


class _Http2StreamSession(DownstreamStream):
    """The downstream session of one stream on an `Http2DownstreamConnection`."""

    __slots__ = ("_connection", "_stream")

    def __init__(self, connection: Http2DownstreamConnection, stream: Http2Stream) -> None:
        super().__init__(connection.context)
        self._connection = connection
        self._stream = stream

    @property
    def is_disconnected(self) -> bool:
        return self._connection.is_disconnected

    @property
    def is_lingering(self) -> bool:
        return self._stream.is_lingering

    def _write(self, head: bytes, body: bytes, trailers: list[Header] | None) -> None:
        connection, stream = self._connection, self._stream
        stream.send(connection.server_state.writer.encode(head) if head else b"", body, trailers)
        connection.flush_soon()
        if trailers is None and stream.is_backlogged and not self.is_write_paused:
            self.set_write_paused(True)

    def reset(self, code: Http2ErrorCode) -> None:
        self._connection.reset(self._stream, code)

    def apply_backpressure(self) -> None:
        if self._stream.unread_bytes and self.can_receive_more:
            self._connection.mark_consumed(self._stream)
