"""Sans-I/O HTTP/2 server role, which accepts streams from a client and receives its requests."""

from typing import Final

from loadbalancer.errors import BodyTooLargeError, LoadBalancerError
from loadbalancer.proxy.http2.connection import DRAINING, Http2ConnectionState, Http2Phase
from loadbalancer.proxy.http2.flood_protection import FloodBudget, FloodKind
from loadbalancer.proxy.http2.frames import (
    Http2ErrorCode,
    Http2Setting,
    Http2StreamError,
    make_protocol_error,
    make_stream_error,
)
from loadbalancer.proxy.http2.header_blocks import HeaderBlock, HeaderBlockAssembler
from loadbalancer.proxy.http2.header_fields import MalformedFieldsError, ResponseHeadEncoder, filter_trailers
from loadbalancer.proxy.http2.request_decoder import Http2RequestDecoder
from loadbalancer.proxy.http2.send_queue import DEFAULT_WINDOW_BYTES, SendQueue
from loadbalancer.proxy.http2.stream import OPEN, RECEIVED, SENT, Http2Stream
from loadbalancer.proxy.http2.stream_table import StreamTable
from loadbalancer.proxy.message.raw_head import Header
from loadbalancer.proxy.message.rejected_request import UNKNOWN_REQUEST, RejectedRequest
from loadbalancer.proxy.message.request import ProxyRequest, RequestReader

MAX_STREAMS: Final = 128
"""Maximum number of concurrent streams, as in nginx. The client queues further requests."""


_NO_ERROR: Final = Http2ErrorCode.NO_ERROR


class RequestChunk:
    """The parts of one HTTP/2 request (head, body data and trailers) that arrived in a single read from the
    socket.
    """

    __slots__ = ("body", "error", "rejected", "request", "trailers")

    def __init__(self) -> None:
        self.request: ProxyRequest | None = None
        self.body = b""
        self.trailers: list[Header] | None = None
        """The trailers, or None if the request is still incomplete."""
        self.error: LoadBalancerError | None = None
        """The error if the request is rejected, otherwise None."""
        self.rejected = UNKNOWN_REQUEST
        """The method, target, `Host` and `Accept` of a rejected request, as far as they are known. They
        determine the format of the error response.
        """


class Http2ServerState(Http2ConnectionState):
    """State machine for one HTTP/2 connection from a client."""

    def __init__(self, reader: RequestReader) -> None:
        limits = reader.limits
        local_settings = {
            Http2Setting.MAX_CONCURRENT_STREAMS: MAX_STREAMS,
            Http2Setting.MAX_HEADER_LIST_SIZE: limits.max_head,
            Http2Setting.ENABLE_CONNECT_PROTOCOL: 1,
        }
        output = SendQueue()
        blocks = HeaderBlockAssembler(limits.max_head, limits.max_headers)
        super().__init__(
            Http2Phase.PREFACE,
            output,
            local_settings,
            StreamTable(output, MAX_STREAMS, DEFAULT_WINDOW_BYTES),
            FloodBudget(),
            blocks,
        )

        self.writer = ResponseHeadEncoder()
        self._limits = limits
        self._reader = Http2RequestDecoder(reader)
        self._chunks: dict[Http2Stream, RequestChunk] = {}

    def receive(self, data: bytes, now: float) -> dict[Http2Stream, RequestChunk]:
        """Process bytes that the client sent at time `now` (in seconds). Return a mapping from each affected
        stream to the parts of its request that these bytes contained.
        """
        bodies = self._read(data, now)
        chunks, self._chunks = self._chunks, {}
        for stream, body in bodies:
            chunks[stream].body = body
        return chunks

    @property
    def _last_peer_stream_id(self) -> int:
        return self.streams.last_stream_id

    def _on_stream_sent(self, stream: Http2Stream) -> None:
        if stream.state is OPEN:
            # RFC 9113, section 8.1, allows a reset here, but curl 7 discards a response that arrives together
            # with one. A browser that has yet to send its close frame reports its WebSocket as broken.
            stream.state = SENT
            self.streams.discard_body(stream, ends_stream=False)
        else:
            self.streams.close(stream, _NO_ERROR)

    def _get_chunk(self, stream: Http2Stream) -> RequestChunk:
        """Return the `RequestChunk` that the running `receive` call will return for this stream, creating it
        if necessary.
        """
        chunk = self._chunks.get(stream)
        if chunk is None:
            chunk = self._chunks[stream] = RequestChunk()
        return chunk

    def _on_body(self, stream: Http2Stream, data: bytes, trailers: list[Header] | None) -> None:
        limit, size = self._limits.max_body, len(data)
        if limit and stream.received_bytes > limit and not stream.is_tunnel:
            if stream.received_bytes - size <= limit:  # Reject the request only once.
                rejected_chunk = self._get_chunk(stream)
                rejected_chunk.error = BodyTooLargeError(limit)
                if rejected_chunk.request is not None:
                    rejected_chunk.rejected = RejectedRequest.from_bytes(rejected_chunk.request.head)
            self.streams.mark_consumed(stream, size)
            return
        chunk = self._get_chunk(stream)
        if data:
            parts = self._bodies.get(stream)
            if parts is None:
                self._bodies[stream] = [data]
            else:
                parts.append(data)
        if trailers is not None:
            chunk.trailers = trailers

    def _on_stream_reset(self, stream: Http2Stream, code: int) -> None:
        """Do nothing, because the caller detects a reset from the stream's state."""

    def _on_stream_error(self, stream: Http2Stream, reason: str) -> None:
        """Do nothing, as in `_on_stream_reset`."""

    def _filter_trailers(self, fields: list[Header]) -> list[Header]:
        return filter_trailers(fields)

    def _on_head(self, block: HeaderBlock) -> None:
        if block.stream_id % 2 == 0:
            raise make_protocol_error("client stream IDs must be odd")
        if block.stream_id <= self.streams.last_stream_id:
            self._handle_closed_stream_frame(block.stream_id)
        else:
            self._open_stream(block)

    def _handle_closed_stream_frame(self, stream_id: int) -> None:
        # More streams can cross a GOAWAY than the table remembers, but all of them have been refused.
        if stream_id > self._goaway_stream_id and self.streams.is_forgotten(stream_id):
            self._charge(FloodKind.CLOSED_STREAMS)
        else:
            super()._handle_closed_stream_frame(stream_id)

    def _open_stream(self, block: HeaderBlock) -> None:
        """Accept a new stream from the client, and decode its request."""
        self.streams.last_stream_id = block.stream_id
        if self.state is DRAINING or len(self.streams.open) >= MAX_STREAMS:
            raise Http2StreamError(
                block.stream_id, Http2ErrorCode.REFUSED_STREAM, f"{MAX_STREAMS} streams are already open"
            )
        block.check_priority()

        # A malformed header block only resets the stream. A well-formed request that the proxy rejects keeps
        # its stream, so that the client gets an error response.
        chunk = RequestChunk()
        try:
            chunk.request = self._reader.read(block.fields, block.ends_stream)
        except MalformedFieldsError as malformed:
            raise make_stream_error(block.stream_id, str(malformed)) from None
        except LoadBalancerError as error:
            chunk.error, chunk.rejected = error, RejectedRequest.from_fields(block.fields)

        stream, request = self.streams.add(block.stream_id), chunk.request
        self._chunks[stream] = chunk
        if block.ends_stream:
            stream.state, chunk.trailers = RECEIVED, []
        elif request is not None and request.upgrade:
            stream.is_tunnel = True
        elif request is not None and not request.chunked:
            stream.remaining_bytes = request.length
