"""Scheduling of outgoing HTTP/2 frames, subject to the peer's flow-control windows."""

from collections.abc import Callable
from typing import Final

from loadbalancer.proxy.http2.frames import (
    FRAME_HEADER_BYTES,
    MAX_WINDOW,
    Http2ConnectionError,
    Http2ErrorCode,
    make_protocol_error,
)
from loadbalancer.proxy.http2.stream import Http2Stream

DEFAULT_WINDOW_BYTES: Final = 65_535
"""Initial flow-control window of a connection or stream (RFC 9113, section 6.9.2)."""

_next: Final = next  # mypyc would look up the built-in function on each call.


class SendQueue:
    """Outgoing frames of one connection. Streams are served round-robin, one DATA frame at a time."""

    def __init__(self) -> None:
        self.control_frames: list[bytes] = []
        """Frames that are sent ahead of all stream data."""
        self.ready: dict[int, Http2Stream] = {}
        """Streams that have frames to send."""
        self.initial_window = DEFAULT_WINDOW_BYTES
        """The send window of a new stream."""
        self.header_block_prefix = b""
        """The HPACK instructions that start each header block, including those that are already queued."""
        self._blocked: dict[int, Http2Stream] = {}
        """Streams that are blocked by the connection's flow-control window."""
        self._window = DEFAULT_WINDOW_BYTES

    @property
    def has_data(self) -> bool:
        return bool(self.control_frames or self.ready)

    def take(
        self, limit: int, on_stream_sent: Callable[[Http2Stream], None]
    ) -> tuple[bytes, list[Http2Stream]]:
        """Dequeue frames to send.

        Args:
            limit: No more frames are added once this many bytes are reached.
            on_stream_sent: Called for each stream whose final frame is included.

        Returns:
            The bytes to send, and the streams whose queued output was processed.
        """
        frames, self.control_frames = self.control_frames, []
        progressed: list[Http2Stream] = []
        size = 0
        ready = self.ready
        while ready and size < limit:
            stream = ready.pop(_next(iter(ready)))
            sent = stream.emit_frames(frames, self._window, self.header_block_prefix)
            self._window -= sent
            size += sent + FRAME_HEADER_BYTES
            progressed.append(stream)
            if stream.is_fully_sent:
                on_stream_sent(stream)
            elif stream.queued_bytes and stream.send_window > 0:
                (ready if self._window > 0 else self._blocked)[stream.stream_id] = stream
        frames += self.control_frames  # `on_stream_sent` may have queued more.
        self.control_frames = []
        return b"".join(frames), progressed

    def grow_window(self, increment: int) -> None:
        """Increase the connection's send window, and resume the blocked streams."""
        if not increment:
            raise make_protocol_error("the window increment is 0")
        self._window += increment
        if self._window > MAX_WINDOW:
            raise Http2ConnectionError(
                Http2ErrorCode.FLOW_CONTROL_ERROR, "the connection window is too large"
            )
        self.ready.update(self._blocked)
        self._blocked.clear()

    def adjust_stream_window(self, stream: Http2Stream, delta: int) -> None:
        """Adjust a stream's send window, which may become negative (RFC 9113, section 6.9.2)."""
        stream.send_window += delta
        if stream.send_window > MAX_WINDOW:
            raise Http2ConnectionError(Http2ErrorCode.FLOW_CONTROL_ERROR, "a stream window is too large")
        if stream.queued_bytes and stream.send_window > 0 and stream.stream_id not in self._blocked:
            self.ready[stream.stream_id] = stream

    def remove_stream(self, stream: Http2Stream) -> None:
        """Stop sending a stream's frames."""
        if stream.stream_id in self.ready:
            del self.ready[stream.stream_id]
        if self._blocked:
            self._blocked.pop(stream.stream_id, None)

    def clear(self) -> None:
        """Stop sending the frames of all streams. Control frames stay queued."""
        self.ready.clear()
        self._blocked.clear()
