"""The engine's log stream with timestamps."""

import struct

import pytest

from loadbalancer.backends.docker.streams.log_feed import LogDecoder


def frame(stream: int, nanoseconds: int, text: bytes) -> bytes:
    payload = b"1970-01-01T00:00:01.%09dZ " % nanoseconds + text
    return struct.pack(">BxxxL", stream, len(payload)) + payload


@pytest.mark.parametrize("size", [1, 7, 1000])
def test_joins_the_parts_of_a_line_however_the_stream_is_split(size: int) -> None:
    data = b"".join(
        [
            frame(1, 1, b"caf\xc3"),
            frame(2, 2, b"error\r\n"),
            frame(1, 3, b"\xa9\n"),
            frame(2, 4, b"\n"),
            frame(1, 5, b"end"),
        ]
    )
    decoder = LogDecoder()
    lines = [
        line for start in range(0, len(data), size) for line in decoder.feed(data[start : start + size], 0)
    ]
    assert [(time - 10**9, text) for time, text in (*lines, *decoder.finish())] == [
        (2, "error"),
        (3, "café"),
        (4, ""),
        (5, "end"),
    ]


@pytest.mark.parametrize("size", [1, 7, 1000])
def test_reads_the_log_of_a_terminal_which_has_no_frames(size: int) -> None:
    data = b"1970-01-01T00:00:01.000000001Z caf\xc3\xa9\r\n1970-01-01T00:00:01.000000002Z end"
    decoder = LogDecoder()
    lines = [
        line for start in range(0, len(data), size) for line in decoder.feed(data[start : start + size], 0)
    ]
    assert [(time - 10**9, text) for time, text in (*lines, *decoder.finish())] == [(1, "café"), (2, "end")]


@pytest.mark.parametrize("time", [b"01:00:01.000000002+01:00", b"05:30:01.000000002+05:30"])
@pytest.mark.parametrize("has_frames", [True, False])
def test_converts_a_local_timestamp(time, has_frames):
    line = b"1970-01-01T%s hello\n" % time
    header = struct.pack(">BxxxL", 1, len(line)) if has_frames else b""

    assert LogDecoder().feed(header + line, 0) == [(10**9 + 2, "hello")]
