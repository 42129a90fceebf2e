"""The HPACK decoder (RFC 7541), compared with the hpack library."""

from collections.abc import Callable

import pytest
from hpack import HPACKError, OversizedHeaderListError
from hpack.hpack import Decoder, Encoder
from hpack.huffman_table import decode_huffman
from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.proxy.http2.hpack import HeaderListTooLargeError, HpackDecoder
from loadbalancer.proxy.http2.huffman import decode_string
from loadbalancer.proxy.message.raw_head import Header

MAX_HEADER_BYTES = 5000

NAMES = [b":method", b":path", b"cookie", b"x-a", b"x-" + b"long" * 60, b""]
VALUES = [b"GET", b"/", b"", b"a=1", b"\x00\xff", b"v" * 200, b"w" * 5000]

fields = st.tuples(st.sampled_from(NAMES) | st.binary(max_size=20), st.sampled_from(VALUES) | st.binary())


def decode_with_library(decoder: Decoder, block: bytes) -> list[Header] | None:
    """Return the fields of a block, or None if it is malformed."""
    try:
        return [(bytes(name), bytes(value)) for name, value in decoder.decode(block, raw=True)]
    except (HPACKError, IndexError, ValueError):
        return None


def decode_with_reader(reader: HpackDecoder, block: bytes) -> list[Header] | None:
    try:
        return reader.decode(block)
    except (HPACKError, IndexError, HeaderListTooLargeError):
        return None


@pytest.mark.slow
@given(st.lists(st.lists(fields, max_size=8), max_size=8), st.booleans(), st.integers(0, 4096))
def test_decodes_library_output(blocks: list[list[Header]], huffman: bool, table: int) -> None:
    encoder, reader = Encoder(), HpackDecoder(1 << 20)
    for number, block in enumerate(blocks):
        if number == 2:
            encoder.header_table_size = table
        assert reader.decode(encoder.encode(block, huffman=huffman)) == block


@given(
    st.lists(fields, max_size=6),
    st.lists(st.tuples(st.integers(0, 400), st.integers(0, 255)), max_size=3),
    st.binary(max_size=12),
)
def test_matches_library_on_mutated_blocks(
    block: list[Header], changes: list[tuple[int, int]], rest: bytes
) -> None:
    changed = bytearray(Encoder().encode(block)) + rest
    for place, byte in changes:
        if place < len(changed):
            changed[place] = byte
    decoder, reader = Decoder(MAX_HEADER_BYTES), HpackDecoder(MAX_HEADER_BYTES)
    data = bytes(changed)
    first = decode_with_reader(reader, data)
    assert first == decode_with_library(decoder, data)
    if first is not None:
        assert decode_with_reader(reader, data) == decode_with_library(decoder, data), (
            "also with the fields of the first block"
        )


def test_rejects_hpack_bomb() -> None:
    bomb = b"\x40\x01a\x7f\x80\x1e" + b"x" * 3967 + b"\xbe" * 100
    with pytest.raises(OversizedHeaderListError):
        Decoder(MAX_HEADER_BYTES).decode(bomb)
    with pytest.raises(HeaderListTooLargeError):
        HpackDecoder(MAX_HEADER_BYTES).decode(bomb)


def try_decode(by: Callable[[bytes], bytes], coded: bytes) -> bytes | None:
    try:
        return by(coded)
    except HPACKError:
        return None


@pytest.mark.slow
def test_short_huffman_strings_match_library() -> None:
    for coded in [b"", *(number.to_bytes(size) for size in (1, 2) for number in range(256**size))]:
        assert try_decode(decode_string, coded) == try_decode(decode_huffman, coded), coded


@given(
    st.one_of(st.binary(), st.text(st.characters(min_codepoint=32, max_codepoint=126)).map(str.encode)),
    st.binary(max_size=3),
)
def test_long_huffman_strings_match_library(text: bytes, more: bytes) -> None:
    coded = Encoder().huffman_coder.encode(text)
    assert decode_string(coded) == text
    assert try_decode(decode_string, coded + more) == try_decode(decode_huffman, coded + more)
