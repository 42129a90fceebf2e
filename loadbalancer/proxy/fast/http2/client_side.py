"""The client's side of an HTTP/2 connection, without I/O: the client opens streams, and requests come in."""

from collections.abc import Callable
from typing import Final

from loadbalancer.errors import BodyTooLargeError, LoadBalancerError
from loadbalancer.proxy.fast.bodies import Framing
from loadbalancer.proxy.fast.client_side import Received
from loadbalancer.proxy.fast.http2.abuse import Tokens
from loadbalancer.proxy.fast.http2.blocks import Block, Blocks
from loadbalancer.proxy.fast.http2.fields import MalformedError
from loadbalancer.proxy.fast.http2.frames import ErrorCode, Setting, StreamFailedError, wrong
from loadbalancer.proxy.fast.http2.output import FIRST_WINDOW, Output
from loadbalancer.proxy.fast.http2.request import as_http1, read_request
from loadbalancer.proxy.fast.http2.side import Http2Side, SideState
from loadbalancer.proxy.fast.http2.stream import Stream, StreamState
from loadbalancer.proxy.fast.http2.streams import Streams
from loadbalancer.proxy.fast.peer import Peer
from loadbalancer.proxy.fast.quick import AnyRequest, UsualRequest
from loadbalancer.proxy.fast.request_head import Request
from loadbalancer.proxy.headers import Header
from loadbalancer.proxy.ids import Ids
from loadbalancer.proxy.limits import Limits

MAX_STREAMS: Final = 128
"""Maximum number of streams at once, as nginx has it. More wait at the client."""


class Http2ClientSide(Http2Side):
    """The client's side of one connection.

    Args:
        peer: The peer of the connection.
        limits: The bounds of a request.
        ids: Gives requests their ids.
        read_usual: Reads the bytes of a request in HTTP/1.1, if it is usual: see `Common.read_usual`.
    """

    def __init__(
        self,
        peer: Peer,
        limits: Limits,
        ids: Ids,
        read_usual: Callable[[bytes, Peer], UsualRequest | None] = lambda packet, peer: None,
    ) -> None:
        ours = {
            Setting.MAX_CONCURRENT_STREAMS: MAX_STREAMS,
            Setting.MAX_HEADER_LIST_SIZE: limits.head,
            Setting.ENABLE_CONNECT_PROTOCOL: 1,
        }
        output = Output()
        blocks = Blocks(limits.head, limits.headers)
        super().__init__(
            SideState.PREFACE, output, ours, Streams(output, MAX_STREAMS, FIRST_WINDOW), Tokens(), blocks
        )
        self._peer = peer.with_http2()
        self._limits = limits
        self._ids = ids
        self._read_usual = read_usual
        self._came: dict[Stream, Received[AnyRequest]] = {}

    def receive(self, data: bytes, now: float) -> dict[Stream, Received[AnyRequest]]:
        """Read bytes of the connection, and return what has come of each request.

        Args:
            data: The next bytes.
            now: The time in seconds.
        """
        bodies = self._read(data, now)
        came, self._came = self._came, {}
        for stream, body in bodies:
            came[stream].body = body
        return came

    @property
    def _accepted(self) -> int:
        return self.streams.last

    def _all_sent(self, stream: Stream) -> None:
        if stream.state is StreamState.OPEN and not stream.tunnel:
            # RFC 9113, section 8.1, allows a reset now. But curl 7 drops an answer that it reads with one.
            stream.state = StreamState.SENT
            self.streams.drop(stream, ends=False)
        else:
            self.streams.close(stream, ErrorCode.NO_ERROR)

    def _of(self, stream: Stream) -> Received[AnyRequest]:
        """Return what has come of a request just now."""
        received = self._came.get(stream)
        if received is None:
            received = self._came[stream] = Received()
        return received

    def _body_came(self, stream: Stream, data: bytes, trailers: list[Header] | None) -> None:
        limit, size = self._limits.body, len(data)
        if limit and stream.size > limit and not stream.tunnel:
            if stream.size - size <= limit:  # else it is refused already
                self._of(stream).error = BodyTooLargeError(limit)
            self.streams.consumed(stream, size)
            return
        received = self._of(stream)
        if data:
            self._bodies.setdefault(stream, []).append(data)
        if trailers is not None:
            received.whole, received.trailers = True, trailers

    def _broken(self, stream: Stream, code: int) -> None:
        """The state of the stream tells it."""

    def _head_came(self, block: Block) -> None:
        if block.stream % 2 == 0:
            raise wrong("a client's streams have odd numbers")
        if block.stream <= self.streams.last:
            self._late(block.stream)
        else:
            self._open(block)

    def _open(self, block: Block) -> None:
        """The client opens a stream."""
        self.streams.last = block.stream
        if self.state is SideState.DRAINING or len(self.streams.open) >= MAX_STREAMS:
            raise StreamFailedError(block.stream, ErrorCode.REFUSED_STREAM)
        if block.failed is not None:
            raise StreamFailedError(block.stream, block.failed)
        request: AnyRequest | LoadBalancerError
        try:
            request = self._request(block)
        except MalformedError:
            raise StreamFailedError(block.stream, ErrorCode.PROTOCOL_ERROR) from None
        except LoadBalancerError as error:
            request = error
        stream = self.streams.add(block.stream)
        if block.ends:
            stream.state = StreamState.RECEIVED
        if not isinstance(request, UsualRequest):
            stream.head_only = (b":method", b"HEAD") in block.fields
        if isinstance(request, LoadBalancerError):
            self._of(stream).error = request
            return
        if isinstance(request, Request):
            stream.tunnel = bool(request.upgrade)
            if request.framing is not Framing.CHUNKED and not stream.tunnel:
                stream.left = request.length
        received = self._of(stream)
        received.request, received.whole = request, block.ends

    def _request(self, block: Block) -> AnyRequest:
        """Read a request. For the errors see `read_request`."""
        fields, peer = block.fields, self._peer
        packet = as_http1(fields, peer) if block.ends else None
        usual = None if packet is None else self._read_usual(packet, peer)
        return usual or read_request(fields, peer, self._limits, self._ids, whole=block.ends)
