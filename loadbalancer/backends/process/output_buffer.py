"""A ring buffer of a process's recent output lines, which can be read as with `tail` and `tail -f`.

All readers share the buffer and keep only a position in it, so adding a line costs the same however many
readers there are. A slow reader misses lines instead of blocking the writer.
"""

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import AsyncIterator
from itertools import islice, repeat

from loadbalancer.fleet.model.inspector import Lines, OutputSource

MAX_LINES, MAX_BYTES = 2048, 2**20
"""The buffer's capacity, in lines and in characters. The largest batch must fit, with the line that marks the
gap before it.
"""


class OutputBuffer:
    """A ring buffer of one process's recent output lines. Lines are numbered from 0 at the start of the
    process.
    """

    def __init__(self) -> None:
        self._lines: deque[str] = deque()
        self._times: deque[float] = deque()
        """The event loop time at which each line arrived."""
        self._size = 0
        self._next_index = 0
        self._is_closed = False
        self._changed = asyncio.Event()
        self._clock = asyncio.get_running_loop().time

    def append(self, line: str) -> None:
        self.extend([line])

    def extend(self, lines: Lines) -> None:
        if not lines:
            return

        self._lines.extend(lines)
        self._times.extend(repeat(self._clock(), len(lines)))
        self._next_index += len(lines)
        self._size += sum(map(len, lines))

        while len(self._lines) > MAX_LINES or self._size > MAX_BYTES:
            self._size -= len(self._lines.popleft())
            self._times.popleft()
        self._changed.set()

    def close(self) -> None:
        """Mark the end of the output, so that readers stop waiting for new lines."""
        self._is_closed = True
        self._changed.set()

    def get_tail(self) -> tuple[int, list[str]]:
        """Return the number of lines that have left the buffer, and the lines that remain."""
        return self._first_index, list(self._lines)

    def count_recent(self, max_age: float) -> int:
        """Return how many of the buffered lines arrived in the last `max_age` seconds."""
        return len(self._times) - bisect_left(self._times, self._clock() - max_age)

    def select_recent(self, max_age: float) -> OutputSource:
        """Return an `OutputSource` that omits the lines older than `max_age` seconds."""
        return lambda tail, follow: self.read(min(tail, self.count_recent(max_age)), follow)

    async def read(self, tail: int, follow: bool) -> AsyncIterator[Lines]:
        """Yield the last `tail` lines. If `follow` is true, keep yielding batches of new lines until the
        buffer is closed. Implements `OutputSource`.
        """
        position = max(self._next_index - tail, self._first_index)
        while True:
            dropped = self._first_index - position
            lines = list(islice(reversed(self._lines), self._next_index - position))[::-1]
            position = self._next_index
            if dropped > 0:
                lines.insert(0, f"(at least {dropped} lines dropped: they were not read in time)")
            if lines:
                yield lines
            elif not follow or self._is_closed:
                return
            else:
                self._changed.clear()
                await self._changed.wait()
            if not follow:
                return

    @property
    def _first_index(self) -> int:
        """The index of the oldest buffered line."""
        return self._next_index - len(self._lines)
