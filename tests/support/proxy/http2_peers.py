"""An HTTP/2 client and replica for the in-memory proxy, both built on the h2 library.

Each peer lists the actions that it can take next. A test runs the actions of all peers in random order.
"""

import random
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

import h2.events as came
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import StreamClosedError
from h2.settings import SettingCodes

from loadbalancer.proxy.message.raw_head import Header
from tests.support.proxy.echo_peers import PACKET_SIZES, ReceivedRequest, echo_body
from tests.support.proxy.http2_frames import GOAWAY, frame, uint32
from tests.support.proxy.rig import FakeTransport

Action = Callable[[], None]

FULL_FRAME = 16_000
"""Maximum body bytes in one frame. It leaves space for padding within the frame size limit."""


@dataclass
class Message:
    """The unsent part of a body, and its trailers."""

    left: bytes
    trailers: list[Header] = field(default_factory=list)


class Http2Peer:
    """One end of an HTTP/2 connection.

    Args:
        chance: The random source for packet and frame sizes.
        settings: Settings to send to the proxy in addition to the defaults.
    """

    is_client: bool

    def __init__(
        self, wire: FakeTransport, chance: random.Random, settings: dict[SettingCodes | int, int]
    ) -> None:
        self.wire = wire
        self.chance = chance
        self.h2 = H2Connection(H2Configuration(client_side=self.is_client, header_encoding=None))
        self.h2.local_settings.update(settings)
        self.h2.local_settings.acknowledge()  # They apply from the first byte.
        self.h2.initiate_connection()
        self.sending: dict[int, Message] = {}
        """The message that is being sent on each stream."""
        self._inbound = b""
        """Unread bytes from the proxy."""
        self._outbound = b""
        """Bytes not yet delivered to the proxy."""
        self._unacknowledged: deque[tuple[int, int]] = deque()
        """Stream IDs and sizes of received data for which no window update has been sent."""
        wire.on_write = self._on_write

    def _on_write(self, data: bytes) -> None:
        self._inbound += data

    def possible_actions(self) -> list[Action]:
        """What the peer can do now."""
        self._outbound += self.h2.data_to_send()
        moves: list[Action] = []
        if self._inbound:
            moves.append(self._read)
        if self._unacknowledged:
            moves.append(self._acknowledge)
        if self._outbound and self.wire.open:
            moves.append(self._deliver)
        if any(self._may_send(stream) for stream in self.sending):
            moves.append(self._send)
        return moves

    def _deliver(self) -> None:
        size = self.chance.choice(PACKET_SIZES)
        packet, self._outbound = self._outbound[:size], self._outbound[size:]
        self.wire.send(packet)

    def _read(self) -> None:
        size = self.chance.choice(PACKET_SIZES)
        data, self._inbound = self._inbound[:size], self._inbound[size:]
        for event in self.h2.receive_data(data):
            if isinstance(event, came.DataReceived):
                self._unacknowledged.append((event.stream_id, event.flow_controlled_length))
            self.handle(event)

    def _acknowledge(self) -> None:
        stream, size = self._unacknowledged.popleft()
        self.h2.acknowledge_received_data(size, stream)

    def _may_send(self, stream: int) -> bool:
        return not self.sending[stream].left or self.h2.local_flow_control_window(stream) > 0

    def _send(self) -> None:
        """Send the next part of some message."""
        stream = self.chance.choice([one for one in self.sending if self._may_send(one)])
        message, window = self.sending[stream], self.h2.local_flow_control_window(stream)
        size = min(self.chance.choice(PACKET_SIZES), window, FULL_FRAME)
        part, message.left = message.left[:size], message.left[size:]
        padding = 9 if len(part) + 10 <= window and self.chance.random() < 0.1 else None
        over = not message.left
        self.h2.send_data(stream, part, end_stream=over and not message.trailers, pad_length=padding)
        if over:
            if message.trailers:
                self.h2.send_headers(stream, message.trailers, end_stream=True)
            del self.sending[stream]

    def handle(self, event: came.Event) -> None:
        """Receive an event of the connection."""
        raise NotImplementedError


@dataclass
class PlannedRequest:
    """One request of a client, and its response."""

    method: bytes
    target: bytes
    body: bytes
    has_content_length: bool = False
    """Whether the request has a Content-Length."""
    cancelled: bool = False
    """Whether the client cancels the request at some time."""
    status: bytes = b""
    """The response status, or empty if there is no response."""
    id: bytes = b""
    """The request target that the response echoes, or empty if the proxy generated the response."""
    content: bytes = b""
    is_complete: bool = False
    """Whether the complete response has arrived."""
    is_reset: bool = False
    """Whether the proxy reset the stream before the end of the response."""

    @property
    def expected(self) -> bytes:
        """The content of the replica's response."""
        if self.method == b"HEAD" or self.target.endswith(b"/empty"):
            return b""
        return echo_body(self.method, self.target, b"" if self.target.endswith(b"/early") else self.body)


class Http2Client(Http2Peer):
    """A client with concurrent requests.

    Args:
        chance: The random source for its actions.
        window: The flow-control window for responses, in bytes.
        plan: The requests to send.
    """

    is_client = True

    def __init__(
        self, wire: FakeTransport, chance: random.Random, window: int, plan: list[PlannedRequest]
    ) -> None:
        super().__init__(
            wire, chance, {SettingCodes.INITIAL_WINDOW_SIZE: window, SettingCodes.ENABLE_PUSH: 0}
        )
        self.plan = plan
        self._requests: dict[int, PlannedRequest] = {}

    def possible_actions(self) -> list[Action]:
        moves = super().possible_actions()
        if len(self._requests) < len(self.plan):
            moves.append(self._send_request)
        if any(self._may_cancel(stream) for stream in self._requests):
            moves.append(self._cancel)
        return moves

    def _send_request(self) -> None:
        asked = self.plan[len(self._requests)]
        stream = self.h2.get_next_available_stream_id()
        self._requests[stream] = asked
        fields = [(b":method", asked.method), (b":scheme", b"http"), (b":path", asked.target)]
        fields.append((b":authority", b"x"))
        if asked.has_content_length:
            fields.append((b"content-length", b"%d" % len(asked.body)))
        has_body = asked.method in (b"POST", b"PUT")
        self.h2.send_headers(stream, fields, end_stream=not has_body)
        if has_body:
            self.sending[stream] = Message(asked.body)

    def _may_cancel(self, stream: int) -> bool:
        asked = self._requests[stream]
        return asked.cancelled and not asked.is_complete and not asked.is_reset

    def _cancel(self) -> None:
        stream = next(stream for stream in self._requests if self._may_cancel(stream))
        self.h2.reset_stream(stream, ErrorCodes.CANCEL)
        self.sending.pop(stream, None)
        self._requests[stream].is_reset = True

    def handle(self, event: came.Event) -> None:
        assert not isinstance(event, came.ConnectionTerminated), "the client breaks no rule"
        asked = self._requests.get(getattr(event, "stream_id", None) or 0)
        if asked is None:
            return
        if isinstance(event, came.InformationalResponseReceived):
            assert dict(event.headers)[b"x-id"] == asked.target, "the hint for another request"
        elif isinstance(event, came.ResponseReceived):
            headers = dict(event.headers)
            asked.status, asked.id = headers[b":status"], headers.get(b"x-id", b"")
        elif isinstance(event, came.DataReceived):
            asked.content += event.data
        elif isinstance(event, came.StreamEnded):
            asked.is_complete = True
        elif isinstance(event, came.StreamReset):
            asked.is_reset = not asked.is_complete
            self.sending.pop(event.stream_id, None)


class Http2Replica(Http2Peer):
    """One replica connection, which responds like `EchoReplica` but in random order.

    Args:
        chance: The random source for its actions.
        seen: The list to which each complete request is appended.
        faults: The fraction of requests that it refuses without processing them.
    """

    is_client = False

    def __init__(
        self, wire: FakeTransport, chance: random.Random, seen: list[ReceivedRequest], faults: float
    ) -> None:
        settings: dict[SettingCodes | int, int] = {
            SettingCodes.MAX_CONCURRENT_STREAMS: chance.choice([1, 3, 100]),
            SettingCodes.INITIAL_WINDOW_SIZE: chance.choice([1_000, 65_535]),
        }
        super().__init__(wire, chance, settings)
        self._seen = seen
        self._faults = faults
        self._requests: dict[int, ReceivedRequest] = {}
        self._heads: dict[int, deque[list[Header]]] = {}
        """The heads that each response begins with."""
        self._silent = False
        self._last = 1 << 31
        """The last stream that is served."""

    def possible_actions(self) -> list[Action]:
        if self._silent or self.wire.lost:
            return []
        return [*super().possible_actions(), *([self._send_head] if self._heads else [])]

    def handle(self, event: came.Event) -> None:
        stream = getattr(event, "stream_id", None) or 0
        if stream > self._last:
            return
        if isinstance(event, came.RequestReceived):
            headers = dict(event.headers)
            self._requests[stream] = headers[b":method"], headers[b":path"], b""
            if headers[b":path"].endswith(b"/early"):
                self._prepare_response(stream)
        elif isinstance(event, came.StreamReset):
            self._forget(stream)
        elif stream not in self._requests:
            return
        elif isinstance(event, came.DataReceived):
            method, target, body = self._requests[stream]
            self._requests[stream] = method, target, body + event.data
        elif isinstance(event, came.StreamEnded):
            self._prepare_response(stream)

    def _forget(self, stream: int) -> None:
        for streams in (self._requests, self._heads, self.sending):
            streams.pop(stream, None)

    def _prepare_response(self, stream: int) -> None:
        method, target, body = self._requests.pop(stream)
        if self.chance.random() < self._faults:
            # The proxy may have reset the stream later in the same packet, which h2 has already processed.
            with suppress(StreamClosedError):
                self.h2.reset_stream(stream, ErrorCodes.REFUSED_STREAM)
            return
        self._seen.append((method, target, body))
        told, kind = echo_body(method, target, body), target.rpartition(b"/")[2]
        head: list[Header] = [(b":status", b"204" if kind == b"empty" else b"200"), (b"x-id", target)]
        if kind in (b"short", b"long", b"early"):
            head.append((b"content-length", b"%d" % len(told)))
        hints: list[list[Header]] = [[(b":status", b"103"), (b"x-id", target)]] if kind == b"hint" else []
        self._heads[stream] = deque([*hints, head])
        if method != b"HEAD" and kind != b"empty":
            trailers: list[Header] = [(b"x-sum", b"1")] if kind == b"chunks" else []
            self.sending[stream] = Message(told, trailers)

    def _may_send(self, stream: int) -> bool:
        return stream not in self._heads and super()._may_send(stream)

    def _send_head(self) -> None:
        """Send the next head of some response."""
        stream = self.chance.choice([*self._heads])
        heads = self._heads[stream]
        head = heads.popleft()
        if not heads:
            del self._heads[stream]
        self.h2.send_headers(stream, head, end_stream=not heads and stream not in self.sending)

    def fail(self, chance: random.Random) -> None:
        """Abort or close the connection, reset or drop one request, or stop responding."""
        streams = [*self._requests, *self._heads, *self.sending]
        match chance.choice(["lose", "silent", "leave", "break", "forget"]):
            case "lose":
                self.wire.disconnect()
            case "silent":
                self._silent = True
            case "leave" if self._last == 1 << 31:
                self._last = self.h2.highest_inbound_stream_id
                self._outbound += self.h2.data_to_send() + frame(GOAWAY, 0, 0, uint32(self._last) + uint32(0))
            case "break" if streams:
                self._forget(streams[0])
                self.h2.reset_stream(streams[0], ErrorCodes.INTERNAL_ERROR)
            case "forget" if streams:
                self._forget(streams[0])
