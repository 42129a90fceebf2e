"""The client's side of a connection, without I/O: bytes in, requests out, one request at a time.

The state is the progress of the current request and its answer:

    IDLE ──► HEAD ──► BODY ──► ANSWER ──► IDLE …
                       └─────► REST ────► IDLE        the answer was whole before the request
                               ANSWER ──► TUNNEL      another protocol
    any state ──► CLOSING ──► CLOSED

A side never reads beyond the current request. Later bytes stay in the buffer until the answer is whole, so
pipelined requests and the early bytes of another protocol need no queue. (The states follow h11,
`h11/_state.py`.)
"""

from enum import Enum, auto
from typing import Final, Generic, TypeVar

import httptools

from loadbalancer.errors import (
    BadRequestError,
    BodyTooLargeError,
    DefectError,
    HeadTooLargeError,
    LoadBalancerError,
)
from loadbalancer.proxy.fast.bodies import (
    BodyFramingError,
    BodyReader,
    ChunkedReader,
    Framing,
    LengthReader,
    TrailersTooLargeError,
    allowed_trailers,
)
from loadbalancer.proxy.fast.peer import Peer
from loadbalancer.proxy.fast.request_head import TOKEN, Request, not_http, read_head
from loadbalancer.proxy.headers import Header
from loadbalancer.proxy.ids import Ids
from loadbalancer.proxy.limits import Limits

END_OF_HEAD: Final = b"\r\n\r\n"

LONGEST_METHOD: Final = 64
"""Number of bytes after which an unknown method is refused, even if it may continue."""


class ClientState(Enum):
    """The progress of the current request and its answer."""

    IDLE = auto()
    """No byte of a request has come."""
    HEAD = auto()
    """A part of a head has come."""
    BODY = auto()
    """The head has come, but not the whole body. The answer is not whole."""
    ANSWER = auto()
    """The whole request has come. The answer is not whole."""
    REST = auto()
    """The answer is whole. The rest of the request is read and dropped."""
    TUNNEL = auto()
    """The connection carries another protocol. Bytes pass unchanged."""
    CLOSING = auto()
    """Received bytes are dropped until the connection ends."""
    CLOSED = auto()
    """The connection has ended."""


Head = TypeVar("Head")
"""The form of a request's head: `Request`, or one more with HTTP/2."""


class Received(Generic[Head]):
    """The parts of the current request that were found in some bytes, in this order."""

    __slots__ = ("body", "error", "request", "trailers", "whole")

    def __init__(self) -> None:
        self.request: Head | None = None
        """The head."""
        self.body = b""
        """A part of the body."""
        self.whole = False
        """Whether the request is whole now."""
        self.trailers: list[Header] = []
        """Headers after the body."""
        self.error: LoadBalancerError | None = None
        """The reason why the request is refused. No later bytes are read."""


class ClientSide:
    """The client's side of one connection.

    Args:
        limits: The bounds of a request.
        ids: Gives requests their ids.
    """

    __slots__ = ("_body", "_body_size", "_buffer", "_ids", "_limits", "_probe", "head_only", "peer", "state")

    def __init__(self, limits: Limits, ids: Ids) -> None:
        self.state = ClientState.IDLE
        self.peer: Peer
        self.head_only = False
        """Whether the answer to the last head has no body, because the method is HEAD."""
        self._limits = limits
        self._ids = ids
        self._buffer = b""
        self._body: BodyReader | None = None
        self._body_size = 0
        self._probe: httptools.HttpRequestParser | None = None

    def receive(self, data: bytes) -> Received[Request]:
        """Read bytes of the connection. Allowed in the states IDLE, HEAD, BODY, ANSWER and REST.

        Args:
            data: The next bytes; empty: read the bytes in the buffer.
        """
        received: Received[Request] = Received()
        try:
            self._receive(data, received)
        except LoadBalancerError as error:
            received.error = error
        return received

    def _receive(self, data: bytes, received: Received[Request]) -> None:
        if self._buffer and self.state is not ClientState.HEAD:
            data, self._buffer = self._buffer + data, b""
        if self.state is ClientState.REST:
            data = self._drop_rest(data)
        if self.state is ClientState.IDLE or self.state is ClientState.HEAD:
            data = self._read_head(data, received)
        if self.state is ClientState.BODY:
            data = self._read_body(data, received)
        if data:
            self._buffer = data

    @property
    def unread(self) -> bool:
        """Whether the buffer has bytes after the current request."""
        return bool(self._buffer) and self.state is not ClientState.HEAD

    @property
    def in_chunks(self) -> bool:
        """Whether the next bytes are chunks of a body."""
        return isinstance(self._body, ChunkedReader)

    def begun(self, data: bytes) -> bytes:
        """Return the beginning of a head, with the next bytes."""
        return self._buffer + data

    def take_back(self) -> bytes:
        """Return the beginning of a head, which is no longer read here."""
        data, self._buffer = self._buffer, b""
        return data

    def answered(self) -> None:
        """The answer is whole. The next request may follow when the rest of this one has come."""
        self.state = ClientState.REST if self.state is ClientState.BODY else ClientState.IDLE

    def switched(self) -> bytes:
        """Switch to another protocol.

        Returns:
            The bytes of the other protocol that the client has sent already.
        """
        self.state = ClientState.TUNNEL
        early, self._buffer = self._buffer, b""
        return early

    def stop_reading(self) -> None:
        """Drop all bytes from now on."""
        self.state = ClientState.CLOSING
        self._buffer = b""
        self._body = self._probe = None

    # -- within --------------------------------------------------------------------------------------

    def _read_head(self, data: bytes, received: Received[Request]) -> bytes:
        """Read a whole head and return the bytes after it, or keep a part of a head in the buffer."""
        before, self._buffer = self._buffer, b""
        data = before + data if before else data
        if not before:
            data = data.lstrip(b"\r\n")  # empty lines in front of a request (RFC 9112, section 2.2)
        if not data:
            return b""
        self.head_only = data.startswith(b"HEAD ")
        end = data.find(END_OF_HEAD, max(0, len(before) - 3)) + 4
        if end < 4:
            self._keep_part_of_head(data, len(before))
            return b""
        self._probe = None
        if end > self._limits.head:
            raise self._too_large(data)
        request = read_head(data[:end], self.peer, self._limits, self._ids)
        received.request = request
        self._body_size = 0
        if request.framing is Framing.NONE:
            received.whole = True
            self.state = ClientState.ANSWER
        else:
            chunked = request.framing is Framing.CHUNKED
            self._body = ChunkedReader(self._limits.head) if chunked else LengthReader(request.length)
            self.state = ClientState.BODY
        return data[end:]

    def _keep_part_of_head(self, data: bytes, known: int) -> None:
        """Keep a part of a head in the buffer, unless the bytes cannot begin a head."""
        if len(data) > self._limits.head:
            raise self._too_large(data)
        if self.state is ClientState.IDLE:
            self.state = ClientState.HEAD
        if self._probe is None:
            self._probe, known = httptools.HttpRequestParser(None), 0
        try:
            self._probe.feed_data(data[known:])
        except httptools.HttpParserInvalidMethodError:
            if len(data) > LONGEST_METHOD or not TOKEN.fullmatch(data):
                read_head(data, self.peer, self._limits, self._ids)
        except httptools.HttpParserError as error:
            raise not_http(error) from None
        self._buffer = data

    def _too_large(self, data: bytes) -> HeadTooLargeError:
        target = data.partition(b"\r\n")[0].partition(b" ")[2].partition(b" ")[0]
        if len(target) > self._limits.target:
            return HeadTooLargeError(f"the request target is longer than {self._limits.target} bytes", 414)
        return HeadTooLargeError(f"the head is longer than {self._limits.head} bytes")

    def _read_body(self, data: bytes, received: Received[Request]) -> bytes:
        body = self._body
        if body is None:
            raise DefectError("a body is read without a reader")
        received.body, rest = _read(body, data)
        limit = self._limits.body
        if limit:
            self._body_size += len(received.body)
            if self._body_size > limit:
                raise BodyTooLargeError(limit)
        if body.whole:
            received.whole = True
            received.trailers = allowed_trailers(body)
            self._body = None
            self.state = ClientState.ANSWER
        return rest

    def _drop_rest(self, data: bytes) -> bytes:
        body = self._body
        if body is None:
            raise DefectError("a body is read without a reader")
        _, rest = _read(body, data)
        if body.whole:
            self._body = None
            self.state = ClientState.IDLE
        return rest


def _read(body: BodyReader, data: bytes) -> tuple[bytes, bytes]:
    try:
        return body.read(data)
    except TrailersTooLargeError as too_large:
        raise HeadTooLargeError(str(too_large)) from None
    except BodyFramingError as error:
        raise BadRequestError(f"the chunks of the body are malformed: {error}") from None
