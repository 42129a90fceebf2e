"""Client frames, built manually or with h2, for tests of `Http2ServerState`."""

import struct
from dataclasses import dataclass, field

from hpack.hpack import Decoder, Encoder

from loadbalancer.proxy.http2.frames import PREFACE
from loadbalancer.proxy.http2.server import Http2ServerState
from loadbalancer.proxy.message.limits import ProxyLimits
from loadbalancer.proxy.message.raw_head import Header
from loadbalancer.proxy.message.request import RequestReader
from tests.support.proxy.rig import IDS, LIMITS, make_peer

DATA, HEADERS, PRIORITY, RST, SETTINGS, PUSH, PING, GOAWAY, WINDOW, CONTINUATION = range(10)
END_STREAM = ACK = 1
END_HEADERS, PADDED, PRIORITISED = 4, 8, 32

GET: list[Header] = [
    (b":method", b"GET"),
    (b":scheme", b"http"),
    (b":path", b"/a"),
    (b":authority", b"x"),
]
POST: list[Header] = [(b":method", b"POST"), *GET[1:]]


def frame(kind: int, flags: int = 0, stream: int = 0, payload: bytes = b"") -> bytes:
    return struct.pack(">L", len(payload))[1:] + struct.pack(">BBL", kind, flags, stream) + payload


def encode_headers(fields: list[Header]) -> bytes:
    """Encode headers with an empty HPACK table, as a new client would."""
    return Encoder().encode(fields)


def headers(stream: int, fields: list[Header] = GET, *, ends: bool = True) -> bytes:
    flags = END_HEADERS | (END_STREAM if ends else 0)
    return frame(HEADERS, flags, stream, encode_headers(fields))


def uint32(value: int) -> bytes:
    return struct.pack(">L", value)


def setting(name: int, value: int) -> bytes:
    return struct.pack(">HL", name, value)


def make_server_state(limits: ProxyLimits = LIMITS, *, begun: bool = True) -> Http2ServerState:
    """Return a state machine that has received the client's preface and settings, with its output drained."""
    made = Http2ServerState(RequestReader(make_peer(), limits, IDS))
    if begun:
        made.receive(PREFACE + frame(SETTINGS), 0.0)
        made.take_output(1 << 20)
    return made


@dataclass
class ReceivedFrames:
    """What a client sees."""

    goaway: int | None = None
    last_stream_ids: list[int] = field(default_factory=list)
    reset: dict[int, int] = field(default_factory=dict)
    heads: dict[int, list[list[Header]]] = field(default_factory=dict)
    data: dict[int, bytes] = field(default_factory=dict)
    ended: list[int] = field(default_factory=list)
    windows: dict[int, int] = field(default_factory=dict)
    acknowledged: list[int] = field(default_factory=list)
    sizes: list[int] = field(default_factory=list)


def parse_frames(output: bytes, seen: ReceivedFrames | None = None) -> ReceivedFrames:
    """Parse the server's frames."""
    seen = seen or ReceivedFrames()
    decoder = Decoder()
    start = 0
    while start < len(output):
        size = int.from_bytes(output[start : start + 3])
        kind, flags, stream = struct.unpack_from(">BBL", output, start + 3)
        payload = output[start + 9 : start + 9 + size]
        start += 9 + size
        assert len(payload) == size, "no frame is cut off"
        seen.sizes.append(size)
        if kind == GOAWAY:
            last_stream_id, seen.goaway = struct.unpack_from(">LL", payload)
            seen.last_stream_ids.append(last_stream_id)
        elif kind == RST:
            seen.reset[stream] = struct.unpack(">L", payload)[0]
        elif kind == HEADERS:
            fields = [(bytes(n), bytes(v)) for n, v in decoder.decode(payload, raw=True)]
            seen.heads.setdefault(stream, []).append(fields)
        elif kind == DATA:
            seen.data[stream] = seen.data.get(stream, b"") + payload
        elif kind == WINDOW:
            seen.windows[stream] = seen.windows.get(stream, 0) + struct.unpack(">L", payload)[0]
        elif kind in (PING, SETTINGS) and flags & ACK:
            seen.acknowledged.append(kind)
        if kind in (HEADERS, DATA) and flags & END_STREAM:
            seen.ended.append(stream)
    return seen


def drain_output(made: Http2ServerState) -> ReceivedFrames:
    """Take and parse all pending output."""
    return parse_frames(made.take_output(1 << 30)[0])
