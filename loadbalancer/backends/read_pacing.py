"""Decides how long the reader of a replica's output pauses between two reads. No I/O.

Waking up costs far more than handling a line, so steady output, such as an access log, is left to collect.
Occasional output is read at once, and so is a flood, which would fill the kernel's buffer during a pause.
"""

MIN_PAUSE_SECONDS = 0.005
"""The shortest pause, which lets requests run between two reads of a flood."""

MAX_PAUSE_SECONDS = 0.2

BATCH_BYTES = 16 * 1024
"""How much output should collect during a pause. It is a quarter of what a pipe holds."""

BATCH_LINES = 100
"""How many lines should collect during a pause. A Unix socket holds fewer than 300 writes, however short."""


class ReadPacer:
    """Adapts the pause to the rate of one instance's output."""

    def __init__(self) -> None:
        self._pause = MIN_PAUSE_SECONDS
        self._read_at = float("-inf")

    def choose_pause(self, size: int, lines: int, now: float) -> float:
        """Return the seconds to pause after a read of `size` bytes, which has completed `lines` lines."""
        elapsed = now - self._read_at
        self._read_at = now

        has_been_silent = elapsed > self._pause + MAX_PAUSE_SECONDS
        if has_been_silent:
            self._pause = MIN_PAUSE_SECONDS
            return self._pause

        # The pause only doubles, so that a few lines in a row are not taken for steady output.
        batches = max(size / BATCH_BYTES, lines / BATCH_LINES)
        self._pause = min(self._pause / max(batches, 0.5), MAX_PAUSE_SECONDS)
        self._pause = max(self._pause, MIN_PAUSE_SECONDS)
        return self._pause
