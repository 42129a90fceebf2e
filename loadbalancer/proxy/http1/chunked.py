"""Encodes and decodes the chunked transfer coding (RFC 9112, section 7.1). No I/O.

The proxy never forwards the chunk framing that it receives: it decodes each body and encodes it again. The
recipient therefore cannot disagree with the proxy about where a body ends.

The decoder uses regular expressions instead of llhttp, which does not report where a message ends within a
packet. llhttp also rejects chunk lines that end in LF instead of CRLF, which some server scripts send.
"""

import re
from collections.abc import Sequence
from typing import Final

from loadbalancer.proxy.message.header_forwarding import (
    TOKEN,
    is_allowed_response_trailer,
    is_allowed_trailer,
)
from loadbalancer.proxy.message.raw_head import Header, format_headers
from loadbalancer.proxy.message.response_repair import replace_control_characters

MAX_TRAILERS: Final = 100
"""The maximum number of trailers in one message. Common servers send one or two."""

_TEXT: Final = rb"[\t\x20-\x7e\x80-\xff]"
_QUOTED: Final = rb'"(?>(?!["\\])%b|\\%b)*+"' % (_TEXT, _TEXT)
_EXTENSIONS: Final = rb"(?>;%b(?:=(?:%b|%b)?)?)*+" % (TOKEN.pattern, TOKEN.pattern, _QUOTED)


class ChunkGrammar:
    """The regular expressions for chunk size lines and trailers. Each instance allows a different degree of
    leniency.

    Args:
        after_size: Regular expression for the rest of a chunk size line.
        end: Regular expression for a line ending.
        is_response: Whether the grammar is for responses. Their trailers may have more names, and control
            characters that can be replaced.
    """

    def __init__(self, after_size: bytes, end: bytes, is_response: bool = False) -> None:
        self.is_response = is_response

        size = rb"0*([0-9A-Fa-f]{1,15})%b%b" % (after_size, end)
        self.first_size = re.compile(size)
        self.next_size = re.compile(end + size)
        value = rb"[^\0\r\n]" if is_response else _TEXT
        self.trailer = re.compile(rb"(?:(%b):(%b*+))?%b" % (TOKEN.pattern, value, end))
        self.prefixes = {
            self.first_size: re.compile(rb"[0-9A-Fa-f]"),
            self.next_size: re.compile(rb"\r\Z|%b(?:[0-9A-Fa-f]|\Z)" % end),
            self.trailer: re.compile(rb"\r\Z|%b(?::|\Z)" % TOKEN.pattern),
        }
        """Maps each of the three patterns above to a pattern that matches how such a line must begin. With
        it, a malformed line is rejected before it has arrived in full.
        """


STRICT_GRAMMAR: Final = ChunkGrammar(_EXTENSIONS, rb"\r\n")
"""The chunk grammar for requests, which allows no extra whitespace and requires CRLF."""
PADDED_GRAMMAR: Final = ChunkGrammar(rb"[ \t]*+(?:;%b*+)?" % _TEXT, rb"\r\n", is_response=True)
"""The chunk grammar for responses, which allows the spaces that some old servers put after the chunk size."""
BARE_LF_GRAMMAR: Final = ChunkGrammar(rb"[ \t]*+(?:;%b*+)?" % _TEXT, rb"\r?\n", is_response=True)
"""The chunk grammar for responses from servers, typically scripts, that end lines with LF instead of CRLF."""


def encode_chunk(data: bytes, trailers: list[Header] | None = None) -> bytes:
    """Encode body data as a chunk. Empty data produces no chunk. Unless `trailers` is None, append the final
    chunk and the trailers.
    """
    encoded = b"%x\r\n%b\r\n" % (len(data), data) if data else b""
    return (
        encoded
        if trailers is None
        else encoded + b"0\r\n%b\r\n" % (format_headers(trailers) if trailers else b"")
    )


class BodyFramingError(Exception):
    """A chunked body has a malformed chunk size, chunk terminator or trailer."""


class TrailersTooLargeError(BodyFramingError):
    """The trailers, or the framing between two chunks, exceed the size limit."""


class ChunkedReader:
    """Decodes one chunked body without consuming any bytes of the next message.

    Args:
        limit: Maximum bytes of framing between two chunks, and of all trailers together.
        grammar: Determines how strict the parsing is.
        hop_by_hop: The lowercase names that the message lists in `Connection`. Such trailers are dropped.
    """

    __slots__ = (
        "_fields",
        "_grammar",
        "_hop_by_hop",
        "_limit",
        "_next_pattern",
        "_partial",
        "_remaining",
        "trailers",
    )

    def __init__(
        self, limit: int, grammar: ChunkGrammar = STRICT_GRAMMAR, hop_by_hop: Sequence[bytes] = ()
    ) -> None:
        self.trailers: list[Header] | None = None
        """The trailers that may be forwarded (RFC 9110, section 6.5.1), or None until the body is complete.
        """
        self._limit = limit
        self._grammar = grammar
        self._hop_by_hop = hop_by_hop
        self._remaining = 0
        """The number of bytes of the current chunk that have not arrived yet."""
        self._next_pattern = grammar.first_size
        """The pattern that the next line must match: a chunk size line or a trailer line."""
        self._partial = b""
        """The part of an incomplete chunk size line or trailer line that has arrived."""
        self._fields: list[Header] = []

    def read(self, data: bytes) -> tuple[bytes, bytes]:
        """Decode received bytes, and return (body data, bytes that follow the end of the body).

        Raises:
            BodyFramingError: The chunked framing is malformed.
        """
        if self._partial and b"\n" not in data:
            self._buffer_partial(self._partial + data)
            return b"", b""

        # `position` may lie beyond the end of the data, in the middle of a chunk. `_remaining` carries that
        # distance over to the next call, whose first bytes are then body data.
        data, self._partial = self._partial + data, b""
        grammar, position, end = self._grammar, self._remaining, len(data)
        parts = [data[:position]]

        while position < end and self.trailers is None:
            line = self._next_pattern.match(data, position, position + self._limit)
            if line is None:
                self._buffer_partial(data[position:])
                position = end
            elif self._next_pattern is grammar.trailer:
                position = line.end()
                self._add_trailer(line[1], line[2])
            else:
                start = line.end()
                position = start + int(line[1], 16)
                parts.append(data[start:position])
                self._next_pattern = grammar.next_size if position > start else grammar.trailer

        self._remaining = position - end
        return b"".join(parts), data[position:]

    def _buffer_partial(self, partial: bytes) -> None:
        """Store an incomplete chunk size line or trailer line. Raise `BodyFramingError` if it can no longer
        become valid.
        """
        prefix = self._grammar.prefixes[self._next_pattern].match(partial)
        if prefix is None or partial.find(b"\n", prefix.end(), self._limit) >= 0:
            raise BodyFramingError("invalid chunk size, chunk terminator or trailer")
        if len(partial) > self._limit:
            raise TrailersTooLargeError(f"the framing of a chunk is longer than {self._limit} bytes")
        self._partial = partial

    def _is_forwarded(self, name: bytes) -> bool:
        if name in self._hop_by_hop:
            return False
        return is_allowed_response_trailer(name) if self._grammar.is_response else is_allowed_trailer(name)

    def _add_trailer(self, name: bytes | None, content: bytes | None) -> None:
        fields = self._fields
        if name is None or content is None:
            self.trailers = [field for field in fields if self._is_forwarded(field[0])] if fields else []
            return
        if name.lower() in (b"content-length", b"transfer-encoding"):
            raise BodyFramingError("a trailer must not be content-length or transfer-encoding")
        fields.append((name.lower(), replace_control_characters(name, content)))
        if len(fields) > MAX_TRAILERS or len(format_headers(fields)) > self._limit:
            raise TrailersTooLargeError(f"the trailers exceed {self._limit} bytes or {MAX_TRAILERS} fields")
