"""Finds the target and the host of a connection's first request, so that admission control and the burst
queue can tell whom it is for. No I/O.

Nothing is validated here, because the HTTP protocol later parses the same bytes in full.
"""

from hpack import Decoder, HPACKError

from loadbalancer.proxy.http2.frames import FRAME_HEADER, PADDED, PREFACE, PRIORITY_FLAG, FrameType
from loadbalancer.proxy.message.raw_head import compile_header_pattern

MAX_SNIFF_BYTES = 4096
"""How many bytes at the start of a connection are searched for the request target."""


def sniff_target(data: bytes) -> bytes | None:
    """Return the target (path and query) of the first HTTP/1.1 or HTTP/2 request in `data`.

    Return None if more data is needed, or b"" if the first `MAX_SNIFF_BYTES` bytes contain no target.
    """
    prefix = data[:MAX_SNIFF_BYTES]
    target = _sniff_http2(prefix) if PREFACE.startswith(prefix[: len(PREFACE)]) else _sniff_http1(prefix)
    return b"" if target is None and len(prefix) == MAX_SNIFF_BYTES else target


def sniff_host(data: bytes) -> bytes:
    """Return the `Host` of an HTTP/1.1 request, or b"" if the first `MAX_SNIFF_BYTES` bytes contain none."""
    match = compile_header_pattern(b"host").search(data, 0, MAX_SNIFF_BYTES)
    return b"" if match is None else match[1]


def _sniff_http1(data: bytes) -> bytes | None:
    line, end, _ = data.partition(b"\n")
    return line.partition(b" ")[2].partition(b" ")[0] if end else None


def _sniff_http2(data: bytes) -> bytes | None:
    end = len(PREFACE)
    while end + FRAME_HEADER.size <= len(data):
        high, low, kind, flags, _ = FRAME_HEADER.unpack_from(data, end)
        start = end + FRAME_HEADER.size
        end = start + (high << 8 | low)
        if kind == FrameType.HEADERS and end <= len(data):
            return _find_path(data[start:end], flags)
    return None


def _find_path(block: bytes, flags: int) -> bytes:
    if flags & PADDED and block:
        block = block[1 : len(block) - block[0]]
    if flags & PRIORITY_FLAG:
        block = block[5:]
    try:
        fields = Decoder().decode(block, raw=True)
    except HPACKError:
        return b""
    return next((value for name, value in fields if name == b":path"), b"")
