"""Tracks the open and recently closed streams of a connection, and their receive windows.

The connection's window is large enough for all its streams, so that a stalled stream cannot block the others.
To limit memory, each stream's window shrinks as streams are added.
"""

from enum import Enum, auto
from typing import Final

from loadbalancer.proxy.http2.frames import (
    FrameType,
    Http2ConnectionError,
    Http2ErrorCode,
    encode_frame,
    encode_rst_stream,
    encode_window_update,
    make_protocol_error,
)
from loadbalancer.proxy.http2.send_queue import DEFAULT_WINDOW_BYTES, SendQueue
from loadbalancer.proxy.http2.stream import CLOSED, RECEIVED, STREAM_WINDOW_BYTES, Http2Stream

SHARED_WINDOW_BYTES: Final = 4 * STREAM_WINDOW_BYTES
"""The total receive window, which is divided among the open streams. A few concurrent uploads are therefore
fast, and many use little memory. A stream gets at least its initial window and at most `STREAM_WINDOW_BYTES`.
"""

MAX_CLOSED_STREAMS: Final = 512
"""Number of closed streams whose close reason is remembered. The reason tells whether a frame on a closed
stream is merely late or violates the protocol.
"""


class _CloseReason(Enum):
    """Why a stream was closed."""

    COMPLETED = auto()
    RESET_BY_PEER = auto()
    RESET_LOCALLY = auto()


_COMPLETED: Final = _CloseReason.COMPLETED


class StreamTable:
    """Tracks the open and recently closed streams of one HTTP/2 connection, and grants the peer flow-control
    credit.

    Args:
        output: The queue for outgoing frames.
        max_streams: Maximum number of open streams.
        initial_window: The receive window of a new stream, in bytes.
    """

    def __init__(self, output: SendQueue, max_streams: int, initial_window: int) -> None:
        self.open: dict[int, Http2Stream] = {}
        """The open streams by ID."""
        self.last_stream_id = 0
        """ID of the most recently opened stream."""
        self._output = output
        self._close_reasons: dict[int, _CloseReason] = {}
        self._initial_window = initial_window
        # The connection window covers all stream windows plus the credit that `return_credit` batches, so
        # stalled streams cannot exhaust it.
        self._window = STREAM_WINDOW_BYTES + sum(
            [self._window_per_stream(stream_count) for stream_count in range(1, max_streams + 1)]
        )
        self._receive_window = self._window
        self._pending_credit = 0
        output.control_frames.append(encode_window_update(0, self._window - DEFAULT_WINDOW_BYTES))

    def add(self, stream_id: int) -> Http2Stream:
        """Open a stream with the given ID."""
        output = self._output
        stream = self.open[stream_id] = Http2Stream(
            stream_id, output.initial_window, self._initial_window, output.ready
        )
        return stream

    # Flow control

    def charge_window(self, size: int) -> None:
        """Subtract the size of a DATA payload, including padding, from the connection's receive window (RFC
        9113, section 6.9.1).

        Raises:
            Http2ConnectionError: The peer sent more than the window allows.
        """
        self._receive_window -= size
        if self._receive_window < 0:
            raise Http2ConnectionError(
                Http2ErrorCode.FLOW_CONTROL_ERROR, "the connection flow-control window was exceeded"
            )

    def mark_consumed(self, stream: Http2Stream, size: int) -> None:
        """Record that `size` received body bytes were forwarded or discarded, and reopen the receive windows
        so that the peer may send more.
        """
        if stream.state is CLOSED:
            return  # Its credit was returned when it closed.
        stream.unread_bytes -= size
        self.return_credit(size)
        if stream.state is not RECEIVED:
            window = self._window_per_stream(len(self.open))
            increment = window - stream.receive_window - stream.unread_bytes
            if increment >= window // 2:
                self._output.control_frames.append(encode_window_update(stream.stream_id, increment))
                stream.receive_window += increment

    def _window_per_stream(self, stream_count: int) -> int:
        """Return the receive window of each stream when `stream_count` streams are open."""
        return max(self._initial_window, min(STREAM_WINDOW_BYTES, SHARED_WINDOW_BYTES // stream_count))

    def return_credit(self, size: int) -> None:
        """Give `size` bytes back to the connection's receive window. WINDOW_UPDATE is sent only once
        `STREAM_WINDOW_BYTES` have accumulated.
        """
        self._pending_credit += size
        if self._pending_credit >= STREAM_WINDOW_BYTES:
            self._output.control_frames.append(encode_window_update(0, self._pending_credit))
            self._receive_window += self._pending_credit
            self._pending_credit = 0

    # Closing streams

    def close(self, stream: Http2Stream, code: Http2ErrorCode) -> None:
        """Close a stream. If its request or response is incomplete, also send RST_STREAM with `code` (RFC
        9113, section 8.1).
        """
        if stream.state is RECEIVED and stream.is_fully_sent:
            self._remove(stream, _COMPLETED)
        else:
            self.reset(stream, code)

    def reset(self, stream: Http2Stream, code: Http2ErrorCode) -> None:
        """Send RST_STREAM and close the stream immediately."""
        if stream.state is not CLOSED:
            self._output.control_frames.append(encode_rst_stream(stream.stream_id, code))
            self._remove(stream, _CloseReason.RESET_LOCALLY)

    def discard_body(self, stream: Http2Stream, *, ends_stream: bool) -> None:
        """Discard request body data that arrives after the response has been sent."""
        if ends_stream:
            self._remove(stream, _COMPLETED)
            # curl 7 notices the end of a response without Content-Length only on its next read.
            self._output.control_frames.append(encode_frame(FrameType.PING, 0, 0, bytes(8)))
        else:
            self.mark_consumed(stream, stream.unread_bytes)

    def withdraw(self, stream: Http2Stream) -> None:
        """Close a stream whose HEADERS frame was never sent, without sending RST_STREAM.

        The peer does not know the stream, and would treat RST_STREAM as a connection error (RFC 9113, section
        6.4).
        """
        if stream.state is not CLOSED:
            self._remove(stream, _CloseReason.RESET_LOCALLY)

    def refuse(self, stream_id: int, code: Http2ErrorCode) -> None:
        """Send RST_STREAM for a stream without opening it."""
        self._output.control_frames.append(encode_rst_stream(stream_id, code))
        self._record_closed(stream_id, _CloseReason.RESET_LOCALLY)

    def on_peer_reset(self, stream: Http2Stream) -> None:
        self._remove(stream, _CloseReason.RESET_BY_PEER)

    def _remove(self, stream: Http2Stream, reason: _CloseReason) -> None:
        stream.state = CLOSED
        del self.open[stream.stream_id]
        self._output.remove_stream(stream)
        if stream.unread_bytes:
            self.return_credit(stream.unread_bytes)
            stream.unread_bytes = 0
        self._record_closed(stream.stream_id, reason)

    def _record_closed(self, stream_id: int, reason: _CloseReason) -> None:
        self._close_reasons[stream_id] = reason
        # Evict in batches, because finding the oldest entry of a dict is slow after deletions.
        if len(self._close_reasons) > MAX_CLOSED_STREAMS + 128:
            for old_id in list(self._close_reasons)[:-MAX_CLOSED_STREAMS]:
                del self._close_reasons[old_id]

    def check_not_idle(self, stream_id: int, frame_name: str) -> None:
        """Raise a connection error if a frame refers to a stream that was never opened."""
        if stream_id == 0 or stream_id > self.last_stream_id:
            raise make_protocol_error(f"{frame_name} on a stream that was never opened")

    def is_forgotten(self, stream_id: int) -> bool:
        """Return whether a stream that is not open was closed so long ago that the reason is unknown."""
        return (
            stream_id % 2 == 1 and stream_id <= self.last_stream_id and stream_id not in self._close_reasons
        )

    def check_closed(self, stream_id: int) -> None:
        """Raise a connection error for DATA or HEADERS on a stream that is not open (RFC 9113, section 5.1).

        No error is raised if this endpoint reset the stream, because the peer may not have received the reset
        yet.
        """
        self.check_not_idle(stream_id, "DATA or HEADERS")
        reason = self._close_reasons.get(stream_id)
        if reason is None:
            raise make_protocol_error("stream IDs must increase")
        if reason is not _CloseReason.RESET_LOCALLY:
            raise Http2ConnectionError(Http2ErrorCode.STREAM_CLOSED, f"stream {stream_id} is closed")
