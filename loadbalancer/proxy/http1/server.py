"""Sans-I/O HTTP/1.1 server for downstream connections. It parses requests, one at a time.

The state tracks the current request and its response:

    IDLE ──► HEAD ──► BODY ──► RESPONDING ──► IDLE …
                       └─────► DISCARDING ──► IDLE      the response finished before the request
                               RESPONDING ──► TUNNEL    protocol upgrade
    any state ──► CLOSING ──► CLOSED

The states are modeled on those of h11 (`h11/_state.py`).
"""

from enum import Enum, auto
from typing import Any, Final

import httptools

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import (
    BadRequestError,
    BodyTooLargeError,
    HeadTooLargeError,
    LoadBalancerError,
)
from loadbalancer.proxy.http1.chunked import BodyFramingError, ChunkedReader, TrailersTooLargeError
from loadbalancer.proxy.http1.framing import Http1Framing
from loadbalancer.proxy.message.header_forwarding import TOKEN
from loadbalancer.proxy.message.raw_head import Header
from loadbalancer.proxy.message.rejected_request import UNKNOWN_REQUEST, RejectedRequest
from loadbalancer.proxy.message.request import (
    ProxyRequest,
    RequestReader,
    make_parse_error,
    make_target_too_long_error,
    substitute_method,
)
from loadbalancer.proxy.message.request_line import MAX_METHOD_BYTES

_MASK_NON_ASCII: Final = bytes(range(0x80)) + b"(" * 0x80
"""A table for `bytes.translate`. It replaces each byte that is not ASCII with a character that llhttp accepts
in the same places as the load balancer accepts that byte: in a target and in a header's value.
"""


class Http1ServerPhase(Enum):
    """How far the current request and its response have progressed on an HTTP/1.1 client connection."""

    IDLE = auto()
    """No byte of a request has arrived."""
    HEAD = auto()
    """Part of a request head has arrived."""
    BODY = auto()
    """The head has arrived. Neither the request body nor the response is complete."""
    RESPONDING = auto()
    """The request is complete, but the response is not."""
    DISCARDING = auto()
    """The response is complete, and the rest of the request body is being discarded."""
    TUNNEL = auto()
    """The connection has been upgraded, and bytes pass through unchanged."""
    CLOSING = auto()
    """Input is discarded until the connection closes."""
    CLOSED = auto()


# Enum member lookups are slow, so the hot path uses these constants.
IDLE: Final = Http1ServerPhase.IDLE
HEAD: Final = Http1ServerPhase.HEAD
BODY: Final = Http1ServerPhase.BODY
RESPONSE_PENDING: Final = Http1ServerPhase.RESPONDING
DISCARDING: Final = Http1ServerPhase.DISCARDING
CLOSING: Final = Http1ServerPhase.CLOSING
CLOSED: Final = Http1ServerPhase.CLOSED


class Http1ServerState(Http1Framing):
    """Parses the requests on one HTTP/1.1 client connection. After an error, no further data is parsed."""

    __slots__ = ("_body_bytes", "_limits", "_reader", "_validator", "rejected", "state")

    def __init__(self, reader: RequestReader) -> None:
        super().__init__()
        self.state = IDLE
        self.rejected = UNKNOWN_REQUEST
        """What is known about the request for which `read_request` raised an error. It is used to build the
        error response.
        """
        self._reader = reader
        self._limits = reader.limits
        self._body_bytes = 0
        """The number of bytes of the current request body that have been received."""
        self._validator: Any = None
        """An llhttp parser that is fed `partial_head`, once the method is complete."""

    def read_request(self, data: bytes) -> ProxyRequest | None:
        """Parse data that belongs to a request head. Return the request, including the body received so far,
        or None if the head is incomplete.

        The state must be IDLE or HEAD.

        Raises:
            LoadBalancerError: The request is malformed or exceeds a limit.
        """
        partial_head = self.partial_head
        try:
            request = None if partial_head else self._reader.read_fast_path(data)
            if request is not None:
                self.unread = data[len(request.head) + 2 :]
            elif head := self._read_head(data, self._limits.max_head):
                self._validator = None
                request = self._reader.read(head)
            else:
                self.state = HEAD if self.partial_head else IDLE
                return None

            self.state = RESPONSE_PENDING
            if request.body is not None:
                self.state, self._remaining, self._body_bytes = BODY, request.length, 0
                self.chunked_reader = ChunkedReader(self._limits.max_head) if request.chunked else None
                if self.unread:
                    part, trailers = self.read_body(self.unread)
                    request.body.add(part, trailers)
        except LoadBalancerError:
            self.rejected = RejectedRequest.from_bytes(partial_head + data)
            raise

        return request

    def read_body(self, data: bytes) -> tuple[bytes, list[Header] | None]:
        """Parse request body data, and return (body bytes, trailers). The trailers are None until the body is
        complete.

        The state must be BODY or DISCARDING.

        Raises:
            LoadBalancerError: The body is malformed or exceeds a size limit.
        """
        try:
            part, trailers = self._consume_body(data)
        except TrailersTooLargeError as too_large:
            raise HeadTooLargeError(str(too_large)) from None
        except BodyFramingError as error:
            raise BadRequestError(
                f"the chunked request body is malformed: {error}", code=ErrorCode.MALFORMED_BODY
            ) from None
        self._body_bytes += len(part)
        if 0 < self._limits.max_body < self._body_bytes and self.state is BODY:
            raise BodyTooLargeError(self._limits.max_body)
        if trailers is not None:
            self.state = RESPONSE_PENDING if self.state is BODY else IDLE
        return part, trailers

    def buffer_unread(self, data: bytes) -> None:
        """Buffer data that cannot be parsed yet, such as a pipelined request."""
        self.unread += data

    def finish_response(self) -> None:
        """Record that the response is complete. If the request body is still arriving, its remainder is
        discarded before the next request starts.
        """
        self.state = DISCARDING if self.state is BODY else IDLE

    def stop_parsing(self, state: Http1ServerPhase) -> bytes:
        """Switch to `state` (TUNNEL, CLOSING or CLOSED), and return the buffered bytes that have not been
        parsed.
        """
        unparsed, self.state = self.partial_head + self.unread, state
        self.partial_head = self.unread = b""
        self.chunked_reader = self._validator = None
        return unparsed

    def _check_partial_head(self, checked_bytes: int) -> None:
        head = self.partial_head
        if self._validator is not None:
            unchecked = head[checked_bytes:]
        elif len(head) <= MAX_METHOD_BYTES and TOKEN.fullmatch(head):
            return  # The method is still arriving.
        else:
            self._validator = httptools.HttpRequestParser(None)
            unchecked = substitute_method(head)

        try:
            self._validator.feed_data(unchecked.translate(_MASK_NON_ASCII))
        except httptools.HttpParserError as error:
            raise make_parse_error(head, error) from None

    def _head_too_large_error(self, data: bytes) -> Exception:
        target = data.partition(b"\r\n")[0].partition(b" ")[2].partition(b" ")[0]
        if len(target) > self._limits.max_target:
            return make_target_too_long_error(self._limits)
        return HeadTooLargeError(f"the request head is longer than {self._limits.max_head} bytes")
