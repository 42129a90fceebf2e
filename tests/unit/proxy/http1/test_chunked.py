"""Chunked encoding and decoding across arbitrary packet boundaries."""

import httptools
import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.proxy.http1.chunked import (
    BodyFramingError,
    ChunkedReader,
    TrailersTooLargeError,
    encode_chunk,
)
from tests.support.fuzzing import mutated_messages, split_at
from tests.support.proxy.messages import read_messages

NEXT = b"GET /next HTTP/1.1\r\nHost: x\r\n\r\n"


def read_parts(reader: ChunkedReader, parts: list[bytes]) -> tuple[bytes, bytes]:
    """Return the body and the data after it."""
    body = rest = b""
    for part in parts:
        if reader.trailers is not None:
            rest += part
        else:
            got, rest = reader.read(part)
            body += got
    return body, rest


@st.composite
def chunked(draw: st.DrawFn) -> tuple[bytes, bytes, list[tuple[bytes, bytes]]]:
    """Draw a chunked body with chunk extensions and trailers."""
    chunks = draw(st.lists(st.sampled_from([b"x", b"\r\n\r\n", b"0\r\n\r\n", NEXT, b"a" * 300]), max_size=4))
    extensions = st.sampled_from([b"", b";a", b";a=b", b';a="b c"'])
    sizes = st.sampled_from([b"%x", b"%X", b"0%x"])
    data = b"".join(
        draw(sizes) % len(chunk) + draw(extensions) + b"\r\n" + chunk + b"\r\n" for chunk in chunks
    )
    trailers = draw(st.lists(st.tuples(st.sampled_from([b"x-a", b"x-b"]), st.sampled_from([b"1", b""]))))
    lines = b"".join(b"%b: %b\r\n" % trailer for trailer in trailers)
    return data + b"0" + draw(extensions) + b"\r\n" + lines + b"\r\n", b"".join(chunks), trailers


@given(chunked(), st.sampled_from([b"", NEXT, b"\r\n" + NEXT, b"0\r\n\r\n"]), st.lists(st.integers(0, 600)))
def test_decodes_across_any_split(
    made: tuple[bytes, bytes, list[tuple[bytes, bytes]]], after: bytes, places: list[int]
) -> None:
    data, body, trailers = made
    reader = ChunkedReader(10_000)
    assert read_parts(reader, split_at(data + after, places)) == (body, after)
    assert reader.trailers is not None
    assert reader.trailers == trailers


@pytest.mark.parametrize("after", [b"", NEXT])
def test_decodes_byte_by_byte(after: bytes) -> None:
    data = b"5;a=b\r\nhello\r\n4\r\n\r\n\r\n\r\n0\r\nT: 1\r\n\r\n"
    reader = ChunkedReader(1000)
    assert read_parts(reader, [bytes([byte]) for byte in data + after]) == (b"hello\r\n\r\n", after)


def test_encoding_round_trips() -> None:
    written = encode_chunk(b"0\r\n\r\n") + encode_chunk(b"x" * 300) + encode_chunk(b"", [(b"x-sum", b"1")])
    reader = ChunkedReader(1000)
    assert reader.read(written + b"GET") == (b"0\r\n\r\n" + b"x" * 300, b"GET")
    assert (reader.trailers is not None, reader.trailers) == (True, [(b"x-sum", b"1")])


@pytest.mark.parametrize(
    "data",
    [
        *(b"5\nhello\n0\n\n", b"zz\r\n", b"-1\r\n", b"+5\r\nhello\r\n", b" 5\r\nhello\r\n", b"\r\n"),
        *(b"5\r\nhelloX\r\n", b"5\r\nhello\r\n0\r\nA B: c\r\n\r\n", b"f" * 17 + b"\r\n"),
    ],
)
@pytest.mark.parametrize("bytewise", [False, True])
def test_rejects_malformed_chunks(data: bytes, bytewise: bool) -> None:
    with pytest.raises(BodyFramingError):
        read_parts(ChunkedReader(1000), [bytes([byte]) for byte in data] if bytewise else [data])


@pytest.mark.parametrize(
    ("piece", "times"),
    [(b"0\r\n" + b"X-A: b\r\n", 1), (b"X-A: 0123456789\r\n", 200), (b"A:\r\n", 101)],
    ids=["few", "large", "many"],
)
@pytest.mark.parametrize("together", [False, True])
def test_limits_trailers(piece: bytes, times: int, together: bool) -> None:
    pieces = [piece] * times if times > 1 else []
    parts = [b"1\r\nx\r\n0\r\n", *pieces, b"\r\n"]
    reader = ChunkedReader(1000)
    if times == 1:
        read_parts(reader, [b"".join(parts)] if together else parts)
        assert reader.trailers is not None
    else:
        with pytest.raises(TrailersTooLargeError):
            read_parts(reader, [b"".join(parts)] if together else parts)


@pytest.mark.parametrize("size", [1, 50])
def test_limits_chunk_extensions(size: int) -> None:
    with pytest.raises(TrailersTooLargeError):
        read_parts(ChunkedReader(1000), [b"5;", *[b"x" * size] * (1100 // size)])


def test_accepts_many_small_chunks() -> None:
    reader = ChunkedReader(100)
    body, _ = read_parts(reader, [b"1\r\n", b"x", b"\r\n"] * 500 + [b"0\r\n\r\n"])
    assert (len(body), reader.trailers is not None) == (500, True)


@pytest.mark.parametrize(
    "name",
    [
        *(b"Host", b"X-Forwarded-For", b"X_Forwarded_For", b"Forwarded", b"X-Request-Id", b"Cookie", b"TE"),
        *(b"Trailer", b"Expect", b"Authorization", b"Content-Type", b"Set-Cookie"),
    ],
)
def test_drops_forbidden_trailers(name: bytes) -> None:
    """RFC 9110, section 6.5.1."""
    reader = ChunkedReader(1000)
    read_parts(reader, [b"0\r\n" + name + b": 1\r\nX-Sum: 1\r\n\r\n"])
    assert reader.trailers == [(b"x-sum", b"1")]


@pytest.mark.parametrize(
    "trailers", [b"Content-Length: 9", b"Transfer-Encoding: chunked", b"Connection: upgrade\r\nUpgrade: echo"]
)
def test_trailers_cannot_change_framing(trailers: bytes) -> None:
    reader = ChunkedReader(1000)
    try:
        body, rest = read_parts(reader, [b"2\r\nab\r\n0\r\n" + trailers + b"\r\n\r\n" + NEXT])
    except BodyFramingError:
        return  # Nothing more is read after a rejection.
    assert (body, rest, reader.trailers is not None, reader.trailers) == (b"ab", NEXT, True, [])


@given(mutated_messages([b'5;a=b\r\nhello\r\n01;c="d e"\r\n!\r\n0\r\nT: 1\r\n\r\n'], most=1))
def test_accepted_body_matches_llhttp(data: bytes) -> None:
    reader = ChunkedReader(1000)
    try:
        body, rest = reader.read(data)
    except BodyFramingError:
        return
    if reader.trailers is not None:
        request = b"PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n" + data[: len(data) - len(rest)]
        [message] = read_messages(request, httptools.HttpRequestParser)
        assert (message.body, message.is_complete) == (body, True)
