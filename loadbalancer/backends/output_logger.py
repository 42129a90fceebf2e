"""Copies the output of a replica to the load balancer's log, at a limited rate."""

import asyncio
from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.read_pacing import MAX_PAUSE_SECONDS
from loadbalancer.telemetry.logs import log_lines

LOG_BURST_LINES, LOG_LINES_PER_SECOND = 1000, 300
"""The rate limit for logging each replica's output: burst size and sustained rate."""

CHARS_PER_EXTRA_LINE = 1000
"""A line counts once more toward that limit for each so many characters, so that it bounds the volume too."""

DROP_REPORT_DELAY_SECONDS = 1.0
"""Delay between dropping a line of replica output and logging a warning about it, so that one warning covers
many lines.
"""

log = structlog.get_logger(__name__)


class LineRateLimiter:
    """A token bucket that limits the number of output lines per second.

    Args:
        burst: The bucket size, in lines.
        rate: The sustained rate, in lines per second.
    """

    def __init__(self, burst: float, rate: float) -> None:
        self._burst = self._tokens = burst
        self._rate = rate
        self._updated_at = 0.0

    def acquire(self, requested: int, now: float, pause: float = 0.0) -> int:
        """Take up to `requested` tokens, one for each line, and return how many were taken.

        Args:
            now: The current time in seconds.
            pause: For how many seconds the lines were left to collect. The tokens of that time count even if
                the bucket was full, so a pause costs no line.
        """
        capacity = self._burst + pause * self._rate
        self._tokens = min(capacity, self._tokens + (now - self._updated_at) * self._rate)
        self._updated_at = now
        granted = min(requested, int(self._tokens))
        self._tokens -= granted
        return granted

    def release(self, unused: int) -> None:
        """Give back tokens that `acquire` has taken."""
        self._tokens += unused


class OutputLogger:
    """Logs the lines of one instance under its hostname, and reports how many it has dropped."""

    def __init__(self, hostname: str) -> None:
        self._hostname = hostname
        self._limiter = LineRateLimiter(LOG_BURST_LINES, LOG_LINES_PER_SECOND)
        self._dropped_lines = 0
        """The number of lines that were dropped from the log and not yet reported."""

    def write(self, lines: Sequence[str], heartbeats: Sequence[str] = (), dropped: int = 0) -> None:
        """Log as many of `lines` as the rate limit allows.

        Args:
            heartbeats: The access log lines of heartbeats, which only the level `debug` shows.
            dropped: The number of lines that the caller has already dropped.
        """
        log_lines(log.debug, "output", heartbeats, code=LogCode.REPLICA_OUTPUT, replica=self._hostname)

        loop = asyncio.get_running_loop()
        costs = list(accumulate((1 + len(line) // CHARS_PER_EXTRA_LINE for line in lines), initial=0))
        granted = self._limiter.acquire(costs[-1], loop.time(), MAX_PAUSE_SECONDS)
        logged = bisect_right(costs, granted) - 1
        self._limiter.release(granted - costs[logged])
        log_lines(log.info, "output", lines[:logged], code=LogCode.REPLICA_OUTPUT, replica=self._hostname)

        dropped += len(lines) - logged
        if dropped and not self._dropped_lines:
            loop.call_later(DROP_REPORT_DELAY_SECONDS, self._log_dropped_lines)
        self._dropped_lines += dropped

    def _log_dropped_lines(self) -> None:
        log.warning(
            "replica output dropped",
            code=LogCode.REPLICA_OUTPUT_DROPPED,
            replica=self._hostname,
            lines=self._dropped_lines,
            reason=f"the replica writes more than {LOG_LINES_PER_SECOND} lines or "
            f"{LOG_LINES_PER_SECOND * CHARS_PER_EXTRA_LINE:,} characters per second",
        )
        self._dropped_lines = 0
