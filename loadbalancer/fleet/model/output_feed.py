"""The interface through which a backend provides an instance's output with the time of each line."""

from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple, Protocol

NANOSECONDS_PER_SECOND = 1_000_000_000


class TimedLine(NamedTuple):
    """A line of output without its line ending, and the Unix time in nanoseconds at which it was written."""

    time: int
    text: str


class OutputFeed(Protocol):
    """The output of one instance, for one reader. A slow reader never blocks the instance."""

    def read(self, after: int, /) -> AsyncIterator[Sequence[TimedLine]]:
        """Yield batches of lines until the instance has exited or the backend is closed. Where output is
        missing, a line says so.

        Args:
            after: The time of the last line that the reader already has, or 0.
        """

    def skip_backlog(self) -> None:
        """Continue with the most recent lines, because the reader cannot keep up."""
