"""The standard streams of a job to which a client is attached, as with `loadbalancer run`.

The response to `POST /lb/run` is a sequence of frames, each `FRAME_HEADER` and a payload. The first and the
last are `STATE` frames. The client sends input to `/lb/run/ID/input`, where an empty body ends it, and
acknowledgments, terminal sizes and interrupts to `/lb/run/ID/control`.
"""

import asyncio
import struct
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

FRAME_HEADER = struct.Struct("!BI")
"""The type of a frame and the length of its payload."""

STATE, STDOUT, STDERR, KEEPALIVE = range(4)
"""The frame types. The payload of `STATE` is the job's state as JSON."""

WINDOW_BYTES = 4 * 1024 * 1024
"""How much output may be sent before the client acknowledges it."""

MAX_INPUT_BYTES = 512 * 1024
"""The most input that the client sends in one request."""

KEEPALIVE_SECONDS, LEASE_SECONDS = 10.0, 60.0
"""How often each side shows that it is alive, and after how much silence the other side gives up."""


class TerminalSize(NamedTuple):
    """The size of a terminal in characters."""

    rows: int
    columns: int


class JobStreams(Protocol):
    """A running command's standard streams. Both directions apply backpressure, and no method raises an error
    if the command has exited.
    """

    async def read(self) -> tuple[int, bytes] | None:
        """Return `STDOUT` or `STDERR` and the next chunk of output, or None at the end of the output."""

    async def write(self, data: bytes) -> None:
        """Write to the standard input. The data is discarded if the command no longer reads it."""

    async def close_input(self) -> None:
        """End the standard input."""

    async def resize(self, size: TerminalSize) -> None:
        """Change the size of the terminal, if the command has one."""

    async def send_signal(self, number: int) -> None:
        """Send a signal to the command."""

    async def close(self) -> None:
        """Release the streams, which ends pending reads and writes."""


@dataclass(eq=False)
class Attachment:
    """A client's connection to a job's standard streams.

    Args:
        terminal: The size of the pseudo-terminal to allocate, or None for pipes.
        term: The value of `TERM` with a terminal.
        has_input: Whether the client sends input.
    """

    terminal: TerminalSize | None = None
    term: str = "xterm"
    has_input: bool = False
    streams: JobStreams | None = None
    """Set by the backend when it starts the instance."""
    drained: "asyncio.Future[None]" = field(default_factory=asyncio.Future)
    """Resolved by the client's side when it has read all output."""

    @property
    def is_interactive(self) -> bool:
        return self.has_input or self.terminal is not None
