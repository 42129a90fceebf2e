"""The unit in which output is stored, and the filter that selects it. No I/O."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from functools import cached_property

from loadbalancer.fleet.model.output_feed import NANOSECONDS_PER_SECOND, TimedLine
from loadbalancer.util.clock_and_random import to_datetime

LINE_OVERHEAD, CHUNK_OVERHEAD = 16, 200
"""The approximate cost in bytes of a line and of a chunk, beyond the text."""


class OutputKind(IntEnum):
    """Who gets to see a chunk. The values are stored."""

    REGULAR = 0
    HEARTBEAT = 1
    """Access log lines of heartbeats, which are shown on request."""
    PRIVATE = 2
    """The output of `run --detach`, which is shown only for its job."""


@dataclass(frozen=True, slots=True)
class OutputOrigin:
    """The instance that wrote a chunk.

    Args:
        process: The process type of a replica, or the kind of a job.
        instance: Identifies the container or process, or is the ID of the job.
    """

    hostname: str
    process: str
    version: int
    instance: str


@dataclass(frozen=True)
class Chunk:
    """Consecutive lines of one instance. There is at least one."""

    origin: OutputOrigin
    lines: Sequence[TimedLine]
    kind: OutputKind = OutputKind.REGULAR

    @cached_property
    def size(self) -> int:
        """The approximate size in bytes."""
        return CHUNK_OVERHEAD + sum(len(line.text) + LINE_OVERHEAD for line in self.lines)


@dataclass(frozen=True, slots=True)
class OutputFilter:
    """Selects output. A field that is None selects everything.

    Args:
        since: The Unix time in nanoseconds of the oldest line to select.
    """

    hostname: str | None = None
    process: str | None = None
    version: int | None = None
    instance: str | None = None
    since: int = 0
    kinds: tuple[OutputKind, ...] = (OutputKind.REGULAR,)
    excluded_hostnames: frozenset[str] = frozenset()

    def select(self, chunks: Iterable[Chunk]) -> list[Chunk]:
        """Return the selected lines of `chunks`."""
        selected = []
        for chunk in chunks:
            if chunk.kind in self.kinds and self._matches(chunk.origin):
                lines = [line for line in chunk.lines if line.time >= self.since]
                if lines:
                    selected.append(replace(chunk, lines=lines))
        return selected

    def _matches(self, origin: OutputOrigin) -> bool:
        return (
            self.hostname in (None, origin.hostname)
            and self.process in (None, origin.process)
            and self.version in (None, origin.version)
            and self.instance in (None, origin.instance)
            and origin.hostname not in self.excluded_hostnames
        )


def take_last_lines(chunks: Sequence[Chunk], count: int) -> list[Chunk]:
    """Return the last `count` lines of `chunks`."""
    taken = []
    for chunk in reversed(chunks):
        if count <= 0:
            break
        taken.append(replace(chunk, lines=chunk.lines[-count:]))
        count -= len(chunk.lines)
    return taken[::-1]


def format_line_time(nanoseconds: int) -> str:
    """Format a time as RFC 3339 with milliseconds. Rounding down keeps it valid for `since`."""
    seconds, rest = divmod(nanoseconds, NANOSECONDS_PER_SECOND)
    return f"{to_datetime(seconds).isoformat()[:19]}.{rest // 1_000_000:03}Z"
