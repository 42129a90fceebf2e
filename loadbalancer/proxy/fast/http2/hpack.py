"""Reads blocks of fields: HPACK (RFC 7541).

The library hpack reads them too, but takes several times as long. Its table of Huffman codes is used here,
and the tests hold both against each other. Most fields of a connection repeat, and are one byte: an index.
"""

from typing import Final

from hpack import HPACKError
from hpack.huffman_table import HUFFMAN_COMPLETE, HUFFMAN_EMIT_SYMBOL, HUFFMAN_FAIL, HUFFMAN_TABLE
from hpack.table import HeaderTable

from loadbalancer.proxy.head import Header

OVERHEAD: Final = 32
"""Bytes that count for each field beside its name and value (section 4.1)."""

TABLE: Final = 4096
"""Maximum size of the dynamic table: the initial one, which we never change (section 6.5.2 of RFC 9113)."""

STATIC: list[Header] = [(b"", b""), *HeaderTable.STATIC_TABLE]
"""The static table (appendix A), whose indices begin with 1."""

FIRST_DYNAMIC: Final = len(STATIC)


class TooLargeError(Exception):
    """The fields of a block are larger than the bound."""


class Reader:
    """Reads the blocks of one connection, in their order.

    Args:
        most: Maximum size of the fields of a block, with `OVERHEAD` for each: a short block can name long
            fields many times.
    """

    __slots__ = ("_limit", "_most", "_size", "_table")

    def __init__(self, most: int) -> None:
        self._most = most
        self._table: list[Header] = []
        """The dynamic table, the newest field last."""
        self._size = 0
        self._limit = TABLE
        """Maximum size of the table that the peer has chosen."""

    def read(self, block: bytes) -> list[Header]:
        """Return the fields of a block.

        Args:
            block: The bytes of a whole block.

        Raises:
            HPACKError: The block is malformed.
            IndexError: The block ends within a field.
            TooLargeError: The fields are larger than the bound.
        """
        fields: list[Header] = []
        table = self._table
        start, end, size = 0, len(block), 0
        while start < end:
            first = block[start]
            if first >= 0x80:  # an indexed field (section 6.1)
                index = first & 0x7F
                start += 1
                if index == 0x7F:
                    index, start = _rest_of_number(block, start, index)
                field = STATIC[index] if index < FIRST_DYNAMIC else self._entry(index)
                if not index:
                    raise HPACKError("the index of a field is 0")
            elif first & 0xE0 == 0x20:  # a new size of the table (section 6.3)
                if fields:
                    raise HPACKError("the size of the table changes within a block")
                start = self._resize(block, start)
                continue
            else:
                field, start = self._literal(block, start, first)
                if first & 0x40:  # with indexing (section 6.2.1)
                    table.append(field)
                    self._size += len(field[0]) + len(field[1]) + OVERHEAD
                    if self._size > self._limit:
                        self._evict()
            fields.append(field)
            size += len(field[0]) + len(field[1]) + OVERHEAD
            if size > self._most:
                raise TooLargeError
        return fields

    def _entry(self, index: int) -> Header:
        """Return a field of the dynamic table."""
        place = index - FIRST_DYNAMIC
        if place >= len(self._table):
            raise HPACKError(f"the table has no field {index}")
        return self._table[-1 - place]

    def _literal(self, block: bytes, start: int, first: int) -> tuple[Header, int]:
        """Read a literal field (section 6.2), and return it with the index of the next one."""
        mask = 0x3F if first & 0x40 else 0x0F
        index = first & mask
        start += 1
        if index == mask:
            index, start = _rest_of_number(block, start, index)
        if not index:
            name, start = _string(block, start)
        else:
            name = (STATIC[index] if index < FIRST_DYNAMIC else self._entry(index))[0]
        value, start = _string(block, start)
        return (name, value), start

    def _resize(self, block: bytes, start: int) -> int:
        limit = block[start] & 0x1F
        start += 1
        if limit == 0x1F:
            limit, start = _rest_of_number(block, start, limit)
        if limit > TABLE:
            raise HPACKError("the table is larger than allowed")
        self._limit = limit
        self._evict()
        return start

    def _evict(self) -> None:
        """Remove the oldest fields that the table has no room for (section 4.4)."""
        table, gone = self._table, 0
        while self._size > self._limit:
            name, value = table[gone]
            self._size -= len(name) + len(value) + OVERHEAD
            gone += 1
        del table[:gone]


def _rest_of_number(block: bytes, start: int, value: int) -> tuple[int, int]:
    """Read the further bytes of a number (section 5.1), and return it with the index after it."""
    for shift in range(0, 35, 7):
        byte = block[start]
        start += 1
        value += (byte & 0x7F) << shift
        if byte < 0x80:
            return value, start
    raise HPACKError("a number is too long")


def _string(block: bytes, start: int) -> tuple[bytes, int]:
    """Read a string (section 5.2), and return it with the index after it."""
    first = block[start]
    size = first & 0x7F
    start += 1
    if size == 0x7F:
        size, start = _rest_of_number(block, start, size)
    end = start + size
    if end > len(block):
        raise HPACKError("a string is cut off")
    text = block[start:end]
    return (_from_huffman(text) if first & 0x80 else text), end


_STEPS: dict[int, tuple[int, bytes, bool]] = {}
"""For a state and a byte of Huffman codes: the next state, as the beginning of the next key; the characters
that the byte completes; and whether the string may end here. Steps are added when they are first needed."""


def _from_huffman(text: bytes) -> bytes:
    """Decode a string of Huffman codes (appendix B)."""
    parts: list[bytes] = []
    state, complete = 0, True
    for byte in text:
        step = _STEPS.get(state | byte) or _step(state | byte)
        state, part, complete = step
        if part:
            parts.append(part)
    if not complete:
        raise HPACKError("a string of Huffman codes is cut off")
    return b"".join(parts)


def _step(key: int) -> tuple[int, bytes, bool]:
    """Join the two steps that the library's table has for each byte."""
    state, byte = key >> 8, key & 0xFF
    emitted = bytearray()
    flags = 0
    for half in (byte >> 4, byte & 0x0F):
        state, flags, symbol = HUFFMAN_TABLE[state * 16 + half]
        if flags & HUFFMAN_FAIL:
            raise HPACKError("a string has an invalid Huffman code")
        if flags & HUFFMAN_EMIT_SYMBOL:
            emitted.append(symbol)
    _STEPS[key] = found = (state << 8, bytes(emitted), bool(flags & HUFFMAN_COMPLETE))
    return found
