"""The latest heartbeat results of a replica, for the dashboard. No decision depends on them."""

from collections import deque
from enum import StrEnum

MAX_RESULTS = 12


class HeartbeatResult(StrEnum):
    """An entry of the log. The values are single letters, because the log is sent every second."""

    PASSED = "p"
    UNREADY = "u"
    MISSED = "m"
    DOWN = "d"
    """The instance exited or was given up, so later results are those of its replacement."""


class HeartbeatLog:
    """Keeps the latest results of whichever instance serves a replica."""

    def __init__(self) -> None:
        self._results: deque[HeartbeatResult] = deque(maxlen=MAX_RESULTS)

    def record(self, result: HeartbeatResult) -> None:
        self._results.append(result)

    def encode(self) -> str:
        """Return one letter for each result, oldest first."""
        return "".join(self._results)
