"""zstd, br and gzip encoders, and content coding negotiation (RFC 9110, section 12.5.3).

A dynamic response gets the cheapest level whose output is about as small as that of zlib's level 1, which is
nginx's default. Clients cache static files, so those are worth higher levels. The window sizes keep each
encoder below 1 MB, because thousands of responses may be in flight.
"""

import sys
from collections.abc import Callable
from functools import cache, lru_cache, partial
from typing import Any

import brotli
from zlib_ng import zlib_ng

from loadbalancer.proxy.message.raw_head import parse_qualities

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

try:
    from isal import isal_zlib

    _fast_zlib: Any = isal_zlib
except ImportError:  # ISA-L is installed only on the platforms for which it has wheels.
    _fast_zlib = zlib_ng

Encoder = Callable[[bytes, bool], bytes]
"""A function `(data, is_last)` that compresses one chunk of a body. It flushes its output, so the client can
decompress each chunk as it arrives.
"""

GZIP_LEVEL = 2
"""At this level, the output of ISA-L and that of zlib-ng have about the same size."""
BROTLI_LEVEL = 3
ZSTD_LEVEL = 3

FAST_ZSTD_LEVEL = 1
MIN_FAST_ZSTD_BYTES = 4096
"""From this body size on, the output of `FAST_ZSTD_LEVEL` is as small as that of nginx."""

STATIC_GZIP_LEVEL = 5
STATIC_BROTLI_LEVEL = 4

_GZIP_FORMAT = 16
"""Added to `wbits`, this selects the gzip header and trailer."""

WINDOW_BITS = 17
"""Base-2 logarithm of the window size for br and zstd."""

MAX_ACCEPT_ENCODING_BYTES = 200
"""Maximum length of an `Accept-Encoding` value. If the value is longer, the response is not compressed."""


def _make_gzip_encoder(_size: int) -> Encoder:
    stream = _fast_zlib.compressobj(GZIP_LEVEL, wbits=_GZIP_FORMAT + 15)
    return lambda data, is_last: bytes(
        stream.compress(data) + stream.flush(_fast_zlib.Z_FINISH if is_last else _fast_zlib.Z_SYNC_FLUSH)
    )


def _make_static_gzip_encoder(size: int) -> Encoder:
    # The tables are cleared for every response, so short responses get smaller ones.
    bits = min(15, max(10, (size + 262).bit_length())) if size else 15
    stream = zlib_ng.compressobj(STATIC_GZIP_LEVEL, wbits=_GZIP_FORMAT + bits, memLevel=bits - 7)
    return lambda data, is_last: (
        stream.compress(data) + stream.flush(zlib_ng.Z_FINISH if is_last else zlib_ng.Z_SYNC_FLUSH)
    )


def _make_brotli_encoder(size: int, level: int = BROTLI_LEVEL) -> Encoder:
    bits = min(WINDOW_BITS, max(10, (size + 16).bit_length())) if size else WINDOW_BITS
    stream = brotli.Compressor(quality=level, lgwin=bits)
    return lambda data, is_last: bytes(
        stream.process(data) + (stream.finish() if is_last else stream.flush())
    )


def _make_zstd_encoder(size: int) -> Encoder:
    bits = min(WINDOW_BITS, max(10, size.bit_length())) if size else WINDOW_BITS
    parameter = zstd.CompressionParameter
    options: dict[int, int] = {
        parameter.compression_level: ZSTD_LEVEL,
        parameter.window_log: bits,
        parameter.hash_log: bits - 2,
        parameter.chain_log: bits - 2,
    }
    stream = zstd.ZstdCompressor(options=options)
    return lambda data, is_last: stream.compress(data, stream.FLUSH_FRAME if is_last else stream.FLUSH_BLOCK)


@cache
def _get_shared_zstd_stream(level: int) -> zstd.ZstdCompressor:
    """Return the compressor for the bodies that arrive in one piece. It fits its tables to each body, and is
    free again as soon as it has ended the frame. The gzip and br compressors cannot be reset.
    """
    return zstd.ZstdCompressor(level)


ENCODERS: dict[bytes, Callable[[int], Encoder]] = {
    b"zstd": _make_zstd_encoder,
    b"br": _make_brotli_encoder,
    b"gzip": _make_gzip_encoder,
}
"""Maps each supported content coding, in order of preference, to a function that creates its encoder. The
function takes the body size, or 0 if the size is unknown.
"""

STATIC_ENCODERS: dict[bytes, Callable[[int], Encoder]] = {
    b"zstd": _make_zstd_encoder,
    b"br": partial(_make_brotli_encoder, level=STATIC_BROTLI_LEVEL),
    b"gzip": _make_static_gzip_encoder,
}
"""Like `ENCODERS`, for static files that have no precompressed copy."""


def compress_body(coding: bytes, body: bytes, is_static: bool = False) -> bytes:
    """Compress a body that has arrived in one piece. Where a library allows it, no encoder is created."""
    if coding == b"zstd":
        is_fast = len(body) >= MIN_FAST_ZSTD_BYTES and not is_static
        stream = _get_shared_zstd_stream(FAST_ZSTD_LEVEL if is_fast else ZSTD_LEVEL)
        return stream.compress(body, zstd.ZstdCompressor.FLUSH_FRAME)
    if coding == b"gzip" and not is_static:
        compressed: bytes = _fast_zlib.compress(body, GZIP_LEVEL, _GZIP_FORMAT + 15)
        return compressed
    return (STATIC_ENCODERS if is_static else ENCODERS)[coding](len(body))(body, True)


def negotiate_encoding(accept: bytes) -> bytes:
    """Return the supported content coding that an `Accept-Encoding` value ranks highest, or empty bytes if
    the response should not be compressed.
    """
    return _choose_encoding(accept) if len(accept) <= MAX_ACCEPT_ENCODING_BYTES else b""


@lru_cache(maxsize=64)
def _choose_encoding(accept: bytes) -> bytes:
    qualities = parse_qualities(accept)
    supported = {coding: qualities.get(coding, 0) for coding in ENCODERS}
    # `*` selects only gzip, because an old client may send it too.
    supported[b"gzip"] = qualities.get(b"gzip", qualities.get(b"*", 0))
    best = max(supported, key=supported.__getitem__)
    return best if supported[best] > 0 and supported[best] >= qualities.get(b"identity", 0) else b""
