"""Filters heartbeat log lines out of a replica's output.

Many servers log every request. At one heartbeat per second, those lines would bury all others.

A heartbeat's line is recognized by the path in `heartbeat-path`. If that path is `/`, which visitors request
too, it is recognized by the heartbeat's `User-Agent` instead.
"""

import re

from loadbalancer.fleet.health.probe.prober import USER_AGENT
from loadbalancer.fleet.model.inspector import Lines
from loadbalancer.util.printable import make_printable

_GOOD_STATUS = re.compile(r"(?<![\w.])[234]\d\d(?![\w.])")

_ERROR_PREAMBLE = re.compile(r"\] code 4\d\d, message ")
"""Matches the line that Python's `http.server` logs before the access log line of a rejected request."""


class HeartbeatLogFilter:
    """Separates the access log lines caused by heartbeats from the other lines of one replica's output. No
    I/O.

    Args:
        path: The heartbeat path. If it is `/`, which clients also request, heartbeats are recognized only by
            their `User-Agent`.
    """

    def __init__(self, path: str) -> None:
        self._path = "" if path == "/" else path
        self._path_pattern = re.compile(rf"""[\s"'=]{re.escape(path)}(?:[\s"',]|$)""")
        self._not_found_pattern = re.compile(rf"https?://[^/\s]+{re.escape(path)} not found$")
        """Matches NiceGUI's warning about an unknown path, which has neither a method nor a status."""
        self._pending: list[str] = []
        """A line that matched `_ERROR_PREAMBLE`. It is held back until the next line shows whether it belongs
        to a heartbeat.
        """

    def are_all_regular(self, lines: Lines) -> bool:
        """Return True if `partition` would certainly return the lines as they are. This is much cheaper."""
        text = "\n".join(lines)
        may_be_heartbeat = USER_AGENT in text or (self._path and self._path in text)
        return not (self._pending or may_be_heartbeat or _ERROR_PREAMBLE.search(text))

    def partition(self, lines: Lines) -> tuple[Lines, Lines]:
        """Split the next lines of the output, and return them as (regular lines, heartbeat lines)."""
        if self.are_all_regular(lines):
            return lines, []

        regular: list[str] = []
        heartbeats: list[str] = []
        for line in lines:
            pending, self._pending = self._pending, []
            if _ERROR_PREAMBLE.search(line):
                regular += pending
                self._pending = [line]
            elif self._is_heartbeat(line):
                heartbeats += [*pending, line]
            else:
                regular += [*pending, line]
        return regular, heartbeats

    def _is_heartbeat(self, line: str) -> bool:
        if USER_AGENT in line:
            return True
        if not self._path or self._path not in line:
            return False
        line = make_printable(line)
        if f"GET {self._path} HTTP/" in line or line.endswith(f"Not Found: {self._path}"):
            return True
        if self._not_found_pattern.search(line):
            return True
        return "GET" in line and bool(self._path_pattern.search(line) and _GOOD_STATUS.search(line))
