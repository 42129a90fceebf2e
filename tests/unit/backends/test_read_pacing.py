"""Steady output is read in batches, and the pauses cost neither lines nor the last words of a process."""

import asyncio
import fcntl
import io
import os

import pytest

from loadbalancer.backends.process.output_buffer import OutputBuffer
from loadbalancer.backends.process.output_reader import LineSplitter, read_batches, read_collected
from loadbalancer.backends.read_pacing import BATCH_BYTES, MAX_PAUSE_SECONDS, MIN_PAUSE_SECONDS, ReadPacer
from tests.support.harness import WAIT_TIMEOUT


def follow_output(pacer, lines_per_second, line_bytes):
    """Return the pauses after 20 reads of steady output."""
    pauses = [MIN_PAUSE_SECONDS]
    for _ in range(20):
        lines = max(1, round(lines_per_second * pauses[-1]))
        pauses.append(pacer.choose_pause(lines * line_bytes, lines, sum(pauses)))
    return pauses[1:]


@pytest.mark.parametrize(
    ("lines_per_second", "line_bytes", "pause"),
    [
        (300, 60, MAX_PAUSE_SECONDS),
        (2000, 2, 0.05),
        (200, BATCH_BYTES // 4, 0.02),
        (10**6, 60, MIN_PAUSE_SECONDS),
    ],
)
def test_pause_grows_until_a_batch_collects(lines_per_second, line_bytes, pause):
    pauses = follow_output(ReadPacer(), lines_per_second, line_bytes)
    assert pauses[0] == MIN_PAUSE_SECONDS
    assert pauses[-1] == pytest.approx(pause)


def test_silence_ends_the_batching():
    pacer = ReadPacer()
    now = sum(follow_output(pacer, 300, 60))
    assert pacer.choose_pause(60, 1, now + 1) == MIN_PAUSE_SECONDS


async def test_pause_drops_no_line_that_frequent_reads_keep():
    frequent = LineSplitter()
    kept = frequent.feed(b"x\n" * 1000, 10).lines
    for step in range(1, 11):
        kept += frequent.feed(b"x\n" * 99, 10 + MAX_PAUSE_SECONDS * step / 10).lines

    buffer = OutputBuffer()
    buffer.extend(LineSplitter().feed(b"x\n" * 1990, 10, MAX_PAUSE_SECONDS).lines)
    assert buffer.get_tail() == (0, kept)


async def test_exit_ends_the_pause(monkeypatch):
    monkeypatch.setattr(ReadPacer, "choose_pause", lambda *_: 2 * WAIT_TIMEOUT)
    loop = asyncio.get_running_loop()
    exited = loop.create_future()
    reading, writing = os.pipe()

    with io.FileIO(reading) as output:
        assert read_collected(output) == b""
        batches = read_batches(output, loop.time, exited=exited)
        os.write(writing, b"first\n")
        assert (await anext(batches)).lines == ["first"]

        os.write(writing, b"last")
        os.close(writing)
        loop.call_soon(exited.set_result, 1)
        async with asyncio.timeout(WAIT_TIMEOUT):
            assert [batch.lines async for batch in batches] == [["last"]]


@pytest.mark.linux("pipes that can grow")
async def test_sudden_output_fits_into_the_pipe_during_a_pause(monkeypatch):
    monkeypatch.setattr(ReadPacer, "choose_pause", lambda *_: 2 * WAIT_TIMEOUT)
    loop = asyncio.get_running_loop()
    exited = loop.create_future()
    reading, writing = os.pipe()
    os.set_blocking(writing, False)

    def crash():
        os.write(writing, (b"x" * 999 + b"\n") * 200)
        os.close(writing)
        exited.set_result(1)

    with io.FileIO(reading) as output:
        batches = read_batches(output, loop.time, exited=exited)
        os.write(writing, b"first\n")
        await anext(batches)

        loop.call_soon(crash)
        assert sum([len(batch.lines) async for batch in batches]) == 200


async def test_pipe_that_cannot_grow_gets_no_long_pause(monkeypatch):
    monkeypatch.setattr(ReadPacer, "choose_pause", lambda *_: 2 * WAIT_TIMEOUT)
    monkeypatch.delattr(fcntl, "F_SETPIPE_SZ", raising=False)
    loop = asyncio.get_running_loop()
    reading, writing = os.pipe()

    with io.FileIO(reading) as output:
        batches = read_batches(output, loop.time, exited=loop.create_future())
        os.write(writing, b"first\nlast")
        os.close(writing)

        async with asyncio.timeout(WAIT_TIMEOUT):
            assert [batch.lines async for batch in batches] == [["first"], ["last"]]
