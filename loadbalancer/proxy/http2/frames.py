"""HTTP/2 frame encoding (RFC 9113, sections 4 and 6), and stream and connection errors."""

import struct
from enum import IntEnum
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""The client connection preface (section 3.4)."""

MAX_FRAME_BYTES: Final = 16_384
"""Maximum frame payload size in both directions. It is the smallest value that HTTP/2 allows (section 6.5.2).
Larger frames gain nothing, because copying the payload costs far more than the framing.
"""

MAX_WINDOW: Final = 2**31 - 1
"""Maximum size of a flow-control window (section 6.9.1)."""

MAX_STREAM_ID: Final = 2**31 - 1

FRAME_HEADER: Final = struct.Struct(">HBBBL")
"""Layout of a frame header: the payload length (split into 16 and 8 bits), the type, the flags and the stream
ID.
"""

FRAME_HEADER_BYTES: Final = 9

pack_frame_header: Final = struct.Struct(">LBL").pack
"""Encodes a frame header from `length << 8 | type`, the flags and the stream ID."""

_UINT32: Final = struct.Struct(">L")
_SETTING: Final = struct.Struct(">HL")

END_STREAM: Final = 0x1
ACK: Final = 0x1
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
PRIORITY_FLAG: Final = 0x20


class FrameType(IntEnum):
    """Frame types (section 6)."""

    DATA = 0x0
    HEADERS = 0x1
    PRIORITY = 0x2
    RST_STREAM = 0x3
    SETTINGS = 0x4
    PUSH_PROMISE = 0x5
    PING = 0x6
    GOAWAY = 0x7
    WINDOW_UPDATE = 0x8
    CONTINUATION = 0x9


# These aliases avoid slow enum member lookups.
DATA: Final = int(FrameType.DATA)
HEADERS: Final = int(FrameType.HEADERS)


class Http2Setting(IntEnum):
    """Identifiers of the SETTINGS parameters that this implementation uses (RFC 9113, section 6.5.2; RFC
    8441, section 3).
    """

    HEADER_TABLE_SIZE = 0x1
    ENABLE_PUSH = 0x2
    MAX_CONCURRENT_STREAMS = 0x3
    INITIAL_WINDOW_SIZE = 0x4
    MAX_FRAME_SIZE = 0x5
    MAX_HEADER_LIST_SIZE = 0x6
    ENABLE_CONNECT_PROTOCOL = 0x8


class Http2ErrorCode(IntEnum):
    """Error codes for RST_STREAM and GOAWAY (section 7)."""

    NO_ERROR = 0x0
    PROTOCOL_ERROR = 0x1
    INTERNAL_ERROR = 0x2
    FLOW_CONTROL_ERROR = 0x3
    SETTINGS_TIMEOUT = 0x4
    STREAM_CLOSED = 0x5
    FRAME_SIZE_ERROR = 0x6
    REFUSED_STREAM = 0x7
    CANCEL = 0x8
    COMPRESSION_ERROR = 0x9
    CONNECT_ERROR = 0xA
    ENHANCE_YOUR_CALM = 0xB
    INADEQUATE_SECURITY = 0xC
    HTTP_1_1_REQUIRED = 0xD


def format_error_code(code: int) -> str:
    """Return the name of an error code. A peer may also send a code that has none."""
    try:
        return Http2ErrorCode(code).name
    except ValueError:
        return "an unknown error code"


class Http2ConnectionError(Exception):
    """Protocol violation that closes the entire connection (section 5.4.1).

    The peer receives `code` in a GOAWAY frame, with `message` as debug data.
    """

    def __init__(self, code: Http2ErrorCode, message: str) -> None:
        super().__init__(message)
        self.code = code


class Http2StreamError(Exception):
    """Protocol violation that resets one stream and leaves the others open (section 5.4.2).

    `message` says what the peer did wrong. It is logged, so it must not contain the value of a header.
    """

    def __init__(self, stream_id: int, code: Http2ErrorCode, message: str = "") -> None:
        super().__init__(message or code.name)
        self.stream_id = stream_id
        self.code = code


class Http2Fault:
    """The record of a GOAWAY or RST_STREAM that was caused by an error, for the log.

    Args:
        code: The error code in the frame.
        reason: What went wrong, in plain words.
        ends_connection: Whether the frame is a GOAWAY.
    """

    __slots__ = ("code", "ends_connection", "reason")

    def __init__(self, code: int, reason: str, *, ends_connection: bool) -> None:
        self.code = code
        self.reason = reason
        self.ends_connection = ends_connection


def encode_frame(frame_type: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    """Encode a frame, whose payload must not exceed `MAX_FRAME_BYTES`. Stream ID 0 addresses the whole
    connection.
    """
    return pack_frame_header(len(payload) << 8 | frame_type, flags, stream_id) + payload


def encode_header_frames(stream_id: int, block: bytes, *, ends_stream: bool) -> bytes:
    """Encode an HPACK block as HEADERS, plus CONTINUATION frames if it is large (section 4.3)."""
    end_stream = END_STREAM if ends_stream else 0
    if len(block) <= MAX_FRAME_BYTES:
        return encode_frame(HEADERS, END_HEADERS | end_stream, stream_id, block)
    parts = [block[start : start + MAX_FRAME_BYTES] for start in range(0, len(block), MAX_FRAME_BYTES)]
    frames = [encode_frame(FrameType.HEADERS, end_stream, stream_id, parts[0])]
    frames += [encode_frame(FrameType.CONTINUATION, 0, stream_id, part) for part in parts[1:-1]]
    frames.append(encode_frame(FrameType.CONTINUATION, END_HEADERS, stream_id, parts[-1]))
    return b"".join(frames)


def encode_settings(values: dict[Http2Setting, int]) -> bytes:
    payload = b"".join([_SETTING.pack(name, value) for name, value in values.items()])
    return encode_frame(FrameType.SETTINGS, 0, 0, payload)


def parse_settings(payload: bytes) -> list[tuple[int, int]]:
    """Return the (identifier, value) pairs in a SETTINGS payload. The payload's length must be a multiple of
    six.
    """
    return list(_SETTING.iter_unpack(payload))


def encode_window_update(stream_id: int, increment: int) -> bytes:
    return encode_frame(FrameType.WINDOW_UPDATE, 0, stream_id, _UINT32.pack(increment))


def encode_rst_stream(stream_id: int, code: Http2ErrorCode) -> bytes:
    return encode_frame(FrameType.RST_STREAM, 0, stream_id, _UINT32.pack(code))


def encode_goaway(last_stream_id: int, code: Http2ErrorCode, message: str = "") -> bytes:
    """Encode GOAWAY. `last_stream_id` is the last stream that was or might be processed."""
    return encode_frame(
        FrameType.GOAWAY, 0, 0, _UINT32.pack(last_stream_id) + _UINT32.pack(code) + message.encode()[:256]
    )


def read_uint31(payload: bytes) -> int:
    """Read a 31-bit integer from the first four bytes, ignoring the reserved bit."""
    value: int = _UINT32.unpack_from(payload)[0]
    return value & MAX_WINDOW


def make_protocol_error(message: str) -> Http2ConnectionError:
    """Return a connection error with the code PROTOCOL_ERROR."""
    return Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, message)


def make_stream_error(stream_id: int, message: str) -> Http2StreamError:
    """Return a stream error with the code PROTOCOL_ERROR."""
    return Http2StreamError(stream_id, Http2ErrorCode.PROTOCOL_ERROR, message)


def strip_padding(payload: bytes) -> bytes:
    """Return a payload without its padding (section 6.1)."""
    if not payload or payload[0] >= len(payload):
        raise make_protocol_error("the padding is longer than the frame")
    return payload[1 : len(payload) - payload[0]]
