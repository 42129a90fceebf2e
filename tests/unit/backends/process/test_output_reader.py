"""Lines of a process's output: all of the usual ones, and the last ones of a flood."""

import asyncio
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.backends import output_logger
from loadbalancer.backends.output_logger import OutputLogger
from loadbalancer.backends.process.output_reader import (
    MAX_LINE_BYTES,
    MIN_LINES_PER_CHUNK,
    LineBatch,
    LineRateLimiter,
    LineSplitter,
)


@given(st.lists(st.text("ab \r\né", max_size=20), max_size=20), st.integers(1, 9))
def test_lines_are_independent_of_chunking(texts: list[str], size: int) -> None:
    data = "".join(texts).encode()
    splitter = LineSplitter()
    lines = []
    for start in range(0, len(data), size):
        lines += splitter.feed(data[start : start + size], 0.0).lines
    lines += splitter.feed(b"", 0.0).lines
    whole = data.decode().split("\n")
    expected = [line.rstrip() for line in (whole if whole[-1] else whole[:-1])]
    assert lines == expected


def test_flood_keeps_last_lines_and_counts_rest() -> None:
    splitter = LineSplitter()
    flood = b"".join(b"%d\n" % number for number in range(10_000))
    first = splitter.feed(flood + b"begin", 0.0)
    assert first == LineBatch([str(number) for number in range(9_000, 10_000)], 9_000)
    second = splitter.feed(b"ning\n" + flood, 0.0)
    assert second == LineBatch(
        [str(number) for number in range(10_000 - MIN_LINES_PER_CHUNK, 10_000)], 10_001 - MIN_LINES_PER_CHUNK
    )
    assert splitter.feed(b"one\ntwo\n", 1.0) == LineBatch(["one", "two"])


def test_unterminated_line_has_bounded_memory() -> None:
    splitter = LineSplitter()
    for _ in range(100):
        assert splitter.feed(b"x" * MAX_LINE_BYTES, 0.0) == LineBatch([])
        assert len(splitter._partial_line) <= MAX_LINE_BYTES + 1

    whole = "x" * MAX_LINE_BYTES
    cut = f"{whole} (cut at {MAX_LINE_BYTES} bytes)"
    assert splitter.feed(f"\n{whole}\n{whole}y\nshort\n".encode(), 0.0).lines == [cut, whole, cut, "short"]


@pytest.mark.virtual_time
async def test_long_lines_do_not_flood_the_log():
    logger = OutputLogger("Server-1")
    await asyncio.sleep(1)

    with mock.patch.object(output_logger, "log_lines") as log_lines:
        for _ in range(1000):
            logger.write(["x" * 60_000] * 3)
            await asyncio.sleep(0.01)

    logged = sum(len(line) for call in log_lines.call_args_list for line in call.args[2])
    assert 3_500_000 < logged < 4_500_000


def test_budget_allows_burst_then_rate() -> None:
    budget = LineRateLimiter(burst=10, rate=2)
    assert budget.acquire(15, 100.0) == 10
    assert budget.acquire(15, 100.0) == 0
    assert budget.acquire(15, 101.0) == 2
    assert budget.acquire(1, 200.0) == 1
    assert budget.acquire(15, 200.0) == 9
