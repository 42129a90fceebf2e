"""Validation (RFC 9113, section 8.2) and HPACK encoding (RFC 7541) of header fields.

The encoder uses neither the dynamic table nor Huffman coding, which RFC 7541 allows (sections 2.3.2 and 5.2)
and other proxies do too. Responses are a few bytes longer, but encoding is stateless and takes only
microseconds. The decoder is in `hpack`.
"""

import re
from collections.abc import Callable
from typing import Final

from hpack import HPACKError

from loadbalancer.net.speedups import SPEEDUPS
from loadbalancer.proxy.http2.frames import Http2ConnectionError, Http2ErrorCode
from loadbalancer.proxy.http2.hpack import (
    FIELD_OVERHEAD_BYTES,
    STATIC_TABLE,
    HeaderListTooLargeError,
    HpackDecoder,
)
from loadbalancer.proxy.message.header_forwarding import (
    HOP_BY_HOP,
    TOKEN,
    is_allowed_response_trailer,
    is_allowed_trailer,
)
from loadbalancer.proxy.message.raw_head import Header
from loadbalancer.proxy.message.response_repair import replace_control_characters

FIELD_NAME: Final = re.compile(rb"[!#$%&'*+.^_`|~0-9a-z-]+")
"""A valid field name, which is a lowercase token (RFC 9113, section 8.2.1)."""

FIELD_VALUE: Final = re.compile(rb"(?:[\x21-\x7e\x80-\xff](?:[\t\x20-\x7e\x80-\xff]*[\x21-\x7e\x80-\xff])?)?")
"""A field value without control characters and without leading or trailing whitespace."""

FORBIDDEN_IN_VALUE: Final = re.compile(rb"[\0\r\n]|\A[ \t]|[ \t]\Z")
"""Matches what a field value must not contain: NUL, CR, LF, and leading or trailing whitespace (RFC 9113,
section 8.2.1).
"""

CONTENT_LENGTH_VALUE: Final = re.compile(rb"[0-9]{1,18}")

CONNECTION_SPECIFIC_FIELDS: Final = HOP_BY_HOP - {b"te", b"http2-settings"}
"""Fields that HTTP/2 forbids (section 8.2.2)."""


ZERO_TABLE_SIZE_UPDATE: Final = b"\x20"
"""The HPACK instruction that sets the size of the encoder's dynamic table to 0 (RFC 7541, section 6.3)."""


class MalformedFieldsError(Exception):
    """A header block is malformed (RFC 9113, section 8.1.1). The message is logged, so it may name a header,
    but must not contain its value.
    """


WRONG_BODY_SIZE: Final = "the size of the body does not match content-length"

FIELD_CACHE_BYTES: Final = 4096
"""Capacity of a `FieldCache`. As in the HPACK table, each entry counts as its length plus
`FIELD_OVERHEAD_BYTES`.
"""


class FieldCache:
    """Per-connection cache of header fields that were converted between the HTTP/2 and HTTP/1.1 formats. Most
    fields repeat from one message to the next.
    """

    __slots__ = ("_size", "entries")

    def __init__(self) -> None:
        self.entries: dict[object, bytes] = {}
        self._size = 0

    def store(self, field: object, encoded: bytes, size: int) -> bytes:
        """Cache `encoded` under the key `field`, and return `encoded`.

        `size` is the field's length in bytes. A field that would fill a quarter of the cache is not stored.
        If the cache is full, it is cleared first.
        """
        if size < FIELD_CACHE_BYTES // 4:
            self._size += size + FIELD_OVERHEAD_BYTES
            if self._size > FIELD_CACHE_BYTES:
                self._size = size + FIELD_OVERHEAD_BYTES
                self.entries.clear()
            self.entries[field] = encoded
        return encoded


class HeaderBlockDecoder:
    """Decodes the header blocks of one connection. Every block must be decoded, in order.

    Args:
        max_head: Maximum size of a head, in bytes.
        max_headers: Maximum number of headers in a head.
    """

    def __init__(self, max_head: int, max_headers: int) -> None:
        # Up to twice the head limit, an oversized request gets a response instead of a connection error.
        limit = 2 * (max_head + FIELD_OVERHEAD_BYTES * max_headers)
        decoder = SPEEDUPS.HpackDecoder(limit) if SPEEDUPS else HpackDecoder(limit)
        self._decode: Callable[[bytes], list[Header]] = decoder.decode

    def read(self, block: bytes) -> list[Header]:
        """Decode an HPACK header block into (name, value) pairs.

        Raises:
            Http2ConnectionError: The block is malformed, or is over twice the size limit for a head. Later
                blocks on the connection cannot be decoded.
        """
        try:
            return self._decode(block)
        except HeaderListTooLargeError:
            raise Http2ConnectionError(
                Http2ErrorCode.ENHANCE_YOUR_CALM, "the header block is too large"
            ) from None
        except (HPACKError, IndexError) as error:
            raise Http2ConnectionError(
                Http2ErrorCode.COMPRESSION_ERROR, f"malformed header block: {error}"
            ) from None


def _encode_integer(value: int, bits: int, flags: int) -> bytes:
    """Encode an integer with a prefix of `bits` bits (RFC 7541, section 5.1).

    `flags` supplies the remaining bits of the first byte.
    """
    prefix_max = (1 << bits) - 1
    if value < prefix_max:
        return bytes((flags | value,))
    encoded = bytearray((flags | prefix_max,))
    value -= prefix_max
    while value >= 0x80:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


_INDEXED_FIELDS: Final = {
    field: _encode_integer(index, 7, 0x80) for index, field in enumerate(STATIC_TABLE) if field[1]
}
"""Maps each (name, value) pair in the HPACK static table to its encoding as an index (RFC 7541, section 6.1
and appendix A).
"""

_INDEXED_NAMES: Final = {
    STATIC_TABLE[index][0]: _encode_integer(index, 4, 0) for index in range(len(STATIC_TABLE) - 1, 0, -1)
}
"""Maps each name in the HPACK static table to the bytes that start a "literal field without indexing" with
that name (RFC 7541, section 6.2.2).
"""

_SHORT_LENGTHS: Final = [bytes((size,)) for size in range(0x7F)]
"""Precomputed length prefixes for short strings without Huffman coding (section 5.2)."""


def _encode_string(text: bytes) -> bytes:
    size = len(text)
    return (_SHORT_LENGTHS[size] if size < 0x7F else _encode_integer(size, 7, 0)) + text


def encode_field(name: bytes, value: bytes) -> bytes:
    """Encode one header field with HPACK. The name must be lowercase."""
    encoded_name = _INDEXED_NAMES.get(name) or b"\0" + _encode_string(name)
    return _INDEXED_FIELDS.get((name, value)) or encoded_name + _encode_string(value)


def encode_fields(fields: list[Header]) -> bytes:
    """Encode header fields as an HPACK header block. The names must be lowercase."""
    return b"".join([encode_field(name, value) for name, value in fields])


_encode_response_head: Final[Callable[[bytes], bytes] | None] = (
    SPEEDUPS.encode_response_head if SPEEDUPS else None
)


class ResponseHeadEncoder(FieldCache):
    """Converts the response heads of one connection from HTTP/1.1 text to HPACK header blocks, and caches the
    encoding of each line.
    """

    __slots__ = ()

    def encode(self, head: bytes) -> bytes:
        """Return the HPACK header block for a response head in HTTP/1.1 format. The head must not contain
        hop-by-hop headers.
        """
        return self.encode_lines(head) if _encode_response_head is None else _encode_response_head(head)

    def encode_lines(self, head: bytes) -> bytes:
        """The Python implementation of `encode`."""
        cached = self.entries
        return b"".join([cached.get(line) or self._encode_line(line) for line in head.splitlines()])

    def _encode_line(self, line: bytes) -> bytes:
        name, _, value = (b":status", b"", line[9:12]) if line[:5] == b"HTTP/" else line.partition(b":")
        return self.store(line, encode_field(name.lower(), value.strip(b" \t")), len(line))


def validate_field_name(name: bytes) -> None:
    """Raise `MalformedFieldsError` unless `name` is valid for a field other than a pseudo-header."""
    if FIELD_NAME.fullmatch(name):
        return

    # What follows the first invalid character may be a value, as in the name `authorization: secret`.
    start = TOKEN.match(name, 1 if name.startswith(b":") else 0)
    if start is None:
        raise MalformedFieldsError("a header name is empty or starts with an invalid character")

    shown = format_field_name(name[: start.end()])
    if start.end() < len(name):
        raise MalformedFieldsError(f"a header name has an invalid character after {shown}")
    if name.startswith(b":"):
        raise MalformedFieldsError(f"the pseudo-header {shown} is unknown, repeated or misplaced")
    raise MalformedFieldsError(f"the header name {shown} is not in lower case")


def format_field_name(name: bytes) -> str:
    """Return a name that consists of ASCII characters, quoted and shortened for an error message."""
    return f"'{name[:64].decode()}'"


def make_invalid_value_error(name: bytes) -> MalformedFieldsError:
    return MalformedFieldsError(f"the value of {format_field_name(name)} contains a control character")


def validate_field(field: Header) -> None:
    """Validate a response header or a trailer, whose value has been trimmed.

    Raises:
        MalformedFieldsError: The name or the value is malformed.
    """
    validate_field_name(field[0])
    if not FIELD_VALUE.fullmatch(field[1]):
        raise make_invalid_value_error(field[0])


def check_not_connection_specific(name: bytes) -> None:
    """Raise `MalformedFieldsError` for a field of a request that only HTTP/1.1 allows."""
    if name in CONNECTION_SPECIFIC_FIELDS:
        raise MalformedFieldsError(f"the header {format_field_name(name)} is only allowed in HTTP/1.1")


def repair_response_field(field: Header) -> Header:
    """Return a header or trailer of a response with its value trimmed and its control characters replaced.

    Raises:
        MalformedFieldsError: The field is beyond repair.
    """
    name, value = field
    if FIELD_NAME.fullmatch(name) and FIELD_VALUE.fullmatch(value):
        return field

    repaired = (name, replace_control_characters(name, value))
    validate_field(repaired)
    return repaired


def filter_trailers(fields: list[Header]) -> list[Header]:
    """Trim and validate the trailers of a request, and return those that may be forwarded.

    Raises:
        MalformedFieldsError: A field is malformed or forbidden.
    """
    trailers = [(name, value.strip(b" \t")) for name, value in fields]
    for trailer in trailers:
        validate_field(trailer)
        check_not_connection_specific(trailer[0])
    return [trailer for trailer in trailers if is_allowed_trailer(trailer[0])]


def filter_response_trailers(fields: list[Header]) -> list[Header]:
    """Repair the trailers of a response, and return those that may be forwarded.

    Raises:
        MalformedFieldsError: A field is beyond repair.
    """
    trailers = [repair_response_field(field) for field in fields]
    return [trailer for trailer in trailers if is_allowed_response_trailer(trailer[0])]
