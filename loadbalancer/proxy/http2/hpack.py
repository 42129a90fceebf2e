"""HPACK decoder (RFC 7541).

It is several times faster than the hpack library, against which it is tested. It is optimized for the common
case of a repeated field, which is encoded as a one-byte index. The compiled build uses a translation to C
(see `net.speedups`).
"""

from typing import Final

from hpack import HPACKError
from hpack.huffman_constants import REQUEST_CODES_LENGTH
from hpack.table import HeaderTable

from loadbalancer.net.speedups import SPEEDUPS
from loadbalancer.proxy.http2.huffman import decode_string
from loadbalancer.proxy.message.raw_head import Header

FIELD_OVERHEAD_BYTES: Final = 32
"""Bytes that HPACK adds to the lengths of a field's name and value when it calculates the field's size (RFC
7541, section 4.1).
"""

MAX_TABLE_BYTES: Final = 4096
"""Maximum size of the dynamic table. This default (RFC 9113, section 6.5.2) is never changed."""

STATIC_TABLE: Final[list[Header]] = [(b"", b""), *vars(HeaderTable)["STATIC_TABLE"]]
"""The HPACK static table (RFC 7541, appendix A), indexed from 1. It is read through `vars` to hide its
precise type, for which mypyc would generate 10,000 lines of C.
"""

FIRST_DYNAMIC_INDEX: Final = len(STATIC_TABLE)


class HeaderListTooLargeError(Exception):
    """The decoded header list exceeds the size limit."""


if SPEEDUPS:
    SPEEDUPS.init_hpack(tuple(STATIC_TABLE), bytes(REQUEST_CODES_LENGTH), HPACKError, HeaderListTooLargeError)


class HpackDecoder:
    """Stateful decoder for the header blocks of one connection, which must be decoded in order.

    Args:
        max_list_bytes: Maximum decoded size of a block, including `FIELD_OVERHEAD_BYTES` per field. The limit
            is needed because a short block can reference long fields many times.
    """

    __slots__ = ("_max_list_bytes", "_table", "_table_limit", "_table_size")

    def __init__(self, max_list_bytes: int) -> None:
        self._max_list_bytes = max_list_bytes
        self._table = STATIC_TABLE.copy()
        """The static table, followed by the dynamic table with its newest entry first."""
        self._table_size = 0
        self._table_limit = MAX_TABLE_BYTES
        """The dynamic table size limit that the peer has set."""

    def decode(self, block: bytes) -> list[Header]:
        """Decode a complete header block into its fields.

        Raises:
            HPACKError: The block is malformed.
            IndexError: The block is truncated, or references an entry that is not in the table.
            HeaderListTooLargeError: The decoded fields exceed the size limit.
        """
        fields: list[Header] = []
        table = self._table
        start, end = 0, len(block)
        while start < end:
            first = block[start]
            if 0x80 < first < 0xFF:  # Indexed field (section 6.1)
                fields.append(table[first - 0x80])
                start += 1
            elif first == 0xFF:
                index, start = _decode_integer_tail(block, start + 1, 0x7F)
                fields.append(table[index])
            elif first == 0x80:
                raise HPACKError("field index 0 is invalid")
            elif first & 0xE0 == 0x20:  # Dynamic table size update (section 6.3)
                if fields:
                    raise HPACKError("a table size update follows a field")
                start = self._resize(block, start)
            else:
                field, start = self._decode_literal(block, start, first)
                if first & 0x40:  # Literal with incremental indexing (section 6.2.1)
                    table.insert(FIRST_DYNAMIC_INDEX, field)
                    self._table_size += len(field[0]) + len(field[1]) + FIELD_OVERHEAD_BYTES
                    if self._table_size > self._table_limit:
                        self._evict()
                fields.append(field)
                if len(fields) * FIELD_OVERHEAD_BYTES > self._max_list_bytes:
                    break

        # This cheap upper estimate holds because no entry is larger than the table, and Huffman decoding less
        # than doubles a string.
        may_exceed = len(fields) * MAX_TABLE_BYTES + 2 * end > self._max_list_bytes
        if (
            may_exceed
            and sum([len(name) + len(value) + FIELD_OVERHEAD_BYTES for name, value in fields])
            > self._max_list_bytes
        ):
            raise HeaderListTooLargeError
        return fields

    def _decode_literal(self, block: bytes, start: int, first: int) -> tuple[Header, int]:
        """Decode the literal field at offset `start` (RFC 7541, section 6.2). Return the field and the offset
        that follows it.
        """
        mask = 0x3F if first & 0x40 else 0x0F
        index = first & mask
        start += 1
        if index == mask:
            index, start = _decode_integer_tail(block, start, index)
        if not index:
            name, start = _decode_string(block, start)
        else:
            name = self._table[index][0]
        value, start = _decode_string(block, start)
        return (name, value), start

    def _resize(self, block: bytes, start: int) -> int:
        limit = block[start] & 0x1F
        start += 1
        if limit == 0x1F:
            limit, start = _decode_integer_tail(block, start, limit)
        if limit > MAX_TABLE_BYTES:
            raise HPACKError("the table size exceeds the limit")
        self._table_limit = limit
        self._evict()
        return start

    def _evict(self) -> None:
        """Evict the oldest entries until the table fits its limit (section 4.4)."""
        while self._table_size > self._table_limit:
            name, value = self._table.pop()
            self._table_size -= len(name) + len(value) + FIELD_OVERHEAD_BYTES


def _decode_integer_tail(block: bytes, start: int, value: int) -> tuple[int, int]:
    """Decode the rest of a multi-byte integer whose first byte contributed `value` (RFC 7541, section 5.1).
    Return the integer and the offset that follows it.
    """
    for shift in range(0, 35, 7):
        byte = block[start]
        start += 1
        value += (byte & 0x7F) << shift
        if byte < 0x80:
            return value, start
    raise HPACKError("an integer is too long")


def _decode_string(block: bytes, start: int) -> tuple[bytes, int]:
    """Decode the string literal at offset `start` (RFC 7541, section 5.2). Return the string and the offset
    that follows it.
    """
    first = block[start]
    size = first & 0x7F
    start += 1
    if size == 0x7F:
        size, start = _decode_integer_tail(block, start, size)
    end = start + size
    if end > len(block):
        raise HPACKError("a string is truncated")
    text = block[start:end]
    return (decode_string(text) if first & 0x80 else text), end
