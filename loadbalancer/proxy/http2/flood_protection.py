"""Token bucket that limits frames which are cheap for a client to send but costly to handle.

It mitigates rapid reset (CVE-2023-44487) and floods of settings, pings and empty frames (CVE-2019-9512, 9515
and 9518). Each such frame consumes a token. Tokens refill over time, and each response chunk refunds one.
Replicas are not limited.

A client that empties the bucket is disconnected, unless it did so with the help of cancellations. A
well-behaved client also cancels many requests, for example when a slow gRPC method misses its deadlines. Its
connection is drained instead: no further request starts on it, and the open ones finish. The requests that
are in transit at that time have a budget of their own.
"""

from enum import Enum
from typing import Final

from loadbalancer.proxy.http2.frames import Http2ConnectionError, Http2ErrorCode

FLOOD_BURST: Final = 1000
"""Number of rate-limited frames, such as PING and RST_STREAM, that a connection may send in a burst. A
browser that leaves a page may cancel a few hundred requests.
"""

FLOOD_REFILL_PER_SECOND: Final = 100.0
"""Number of rate-limited frames, such as PING and RST_STREAM, that a connection may send per second after it
has used up `FLOOD_BURST`.
"""

_DRAIN_BURST: Final = 20_000
"""Number of further frames that a draining connection may send on refused, cancelled and closed streams. A
distant client can open and cancel thousands of streams before the GOAWAY reaches it, with several frames
each. None of them starts a request.
"""


class FloodKind(Enum):
    """The kind of traffic that a client sent too much of. The value appears in the debug data of the GOAWAY
    frame, and in the log.
    """

    NO_REQUEST = "frames without a request"
    MALFORMED_MESSAGES = "malformed messages"
    EMPTY_FRAMES = "empty frames"
    CLOSED_STREAMS = "frames on closed streams"
    CANCELLED_STREAMS = "cancelled streams"
    SETTINGS = "settings"
    HANDSHAKES = "handshakes"
    PINGS = "pings"
    REFUSED_STREAMS = "refused streams"


_STREAM_KINDS: Final = (FloodKind.REFUSED_STREAMS, FloodKind.CANCELLED_STREAMS, FloodKind.CLOSED_STREAMS)

DRAIN_REASON: Final = (
    "too many cancelled streams; the open ones may finish, but new ones need a new connection"
)
"""What the log says when `FloodBudget.consume` asks for a drain."""


class FloodBudget:
    """Token bucket that limits how many frames such as PING and RST_STREAM one connection may send. An
    infinite `capacity` disables the limit.
    """

    __slots__ = ("_capacity", "_drain_tokens", "_has_cancellations", "_has_drained", "_tokens", "_updated_at")

    def __init__(self, capacity: float = FLOOD_BURST) -> None:
        self._tokens = self._capacity = float(capacity)
        self._updated_at = 0.0
        self._has_cancellations = False
        """Whether a cancellation has consumed a token since the bucket was last full."""
        self._has_drained = False
        self._drain_tokens = 0

    def allow_streams_in_transit(self) -> None:
        """Allow `_DRAIN_BURST` more frames on refused, cancelled and closed streams. Call this once, when
        sending the GOAWAY after which no request starts.
        """
        self._drain_tokens = _DRAIN_BURST

    def refund(self, count: int) -> None:
        """Add `count` tokens to the bucket, up to its capacity. Connections earn tokens by sending response
        data.
        """
        self._tokens = min(self._capacity, self._tokens + count)

    def consume(self, now: float, kind: FloodKind) -> bool:
        """Consume one token at time `now` (in seconds).

        Returns:
            Whether the caller must drain the connection. This is true at most once.

        Raises:
            Http2ConnectionError: The connection must be closed. The message names `kind`.
        """
        if self._drain_tokens and kind in _STREAM_KINDS:
            self._drain_tokens -= 1
            return False

        self._tokens = min(
            self._capacity, self._tokens + max(0.0, now - self._updated_at) * FLOOD_REFILL_PER_SECOND
        )
        self._updated_at = now

        # Clients send other frames between their cancellations, so any kind may take the last token.
        if kind is FloodKind.CANCELLED_STREAMS:
            self._has_cancellations = True
        elif self._tokens == self._capacity:
            self._has_cancellations = False

        if self._tokens >= 1:
            self._tokens -= 1
            return False
        if self._has_drained or not self._has_cancellations:
            raise Http2ConnectionError(Http2ErrorCode.ENHANCE_YOUR_CALM, f"too many {kind.value}")

        # The streams that are still open need tokens for their other frames, such as PING.
        self._has_drained, self._tokens = True, self._capacity
        return True
