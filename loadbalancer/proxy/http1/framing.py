"""Finds the ends of HTTP/1.1 heads and bodies, however the bytes are split into packets. No I/O.

`Http1Framing` is the base class of `Http1ServerState` (requests) and `Http1ClientState` (responses). It never
parses beyond the current message. Later bytes stay in `unread`, so pipelined requests and the first bytes of
an upgraded protocol need no separate queue.
"""

import re
from abc import ABC, abstractmethod
from typing import Final

from loadbalancer.proxy.http1.chunked import ChunkedReader
from loadbalancer.proxy.message.raw_head import Header

_find_head_end: Final = re.compile(rb"\n\r?\n").search
"""Finds the empty line that ends a head. The head parser decides whether a bare LF is allowed."""


class Http1Framing(ABC):
    """Splits the incoming bytes of one HTTP/1.1 connection into message heads and bodies."""

    __slots__ = ("_remaining", "chunked_reader", "partial_head", "unread")

    def __init__(self) -> None:
        self.partial_head = b""
        """The part of an incomplete head that has arrived."""
        self.unread = b""
        """The received bytes that follow the last parsed head or body, such as a pipelined request."""
        self.chunked_reader: ChunkedReader | None = None
        """The decoder of the current body, or None if the body is not chunked."""
        self._remaining = 0
        """The number of body bytes that are still expected. It applies only to a body that is not chunked."""

    def _read_head(self, data: bytes, max_bytes: int) -> bytes:
        """Add `data` to the current message head. Return the head if it is now complete, otherwise b"".

        Bytes after the head are left in `unread`. A head of more than `max_bytes` raises an error.
        """
        partial = self.partial_head
        # Empty lines before a message are skipped (RFC 9112, section 2.2).
        data = partial + data if partial else data.lstrip(b"\r\n")
        match = _find_head_end(data, len(partial) - 2) if partial else _find_head_end(data)
        end: int = len(data) if match is None else match.end()
        if end > max_bytes:
            raise self._head_too_large_error(data)
        self.unread = data[end:]
        if match is not None:
            if partial:
                self.partial_head = b""
            return data[:end]
        self.partial_head = data
        if data:
            self._check_partial_head(len(partial))
        return b""

    def _consume_body(self, data: bytes) -> tuple[bytes, list[Header] | None]:
        """Parse `data` as part of the current body, and return (body bytes, trailers). The trailers are None
        until the body is complete.

        Raises:
            BodyFramingError: The chunked framing is malformed.
        """
        reader, remaining = self.chunked_reader, self._remaining
        if reader is None:
            if len(data) < remaining:
                self._remaining, self.unread = remaining - len(data), b""
                return data, None
            self._remaining, self.unread = 0, data[remaining:]
            return data[:remaining], []
        part, self.unread = reader.read(data)
        if reader.trailers is not None:
            self.chunked_reader, self._remaining = None, 0
        return part, reader.trailers

    @abstractmethod
    def _check_partial_head(self, checked_bytes: int) -> None:
        """Raise an error if `partial_head` can no longer become valid, so that nobody waits for the rest.
        Earlier calls have seen its first `checked_bytes`.
        """

    @abstractmethod
    def _head_too_large_error(self, data: bytes) -> Exception:
        """Return the error for a head that exceeds the size limit."""
