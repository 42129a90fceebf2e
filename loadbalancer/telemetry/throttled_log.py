"""Rate limiting for log lines that any client can trigger. The first few lines of each period are logged, and
the rest are only counted.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context

from loadbalancer.api.log_codes import LogCode

PERIOD_SECONDS = 10.0
"""Length of a throttling period. The number of suppressed lines is logged at its end."""


class ThrottledLog:
    """A rate-limited logger for one kind of log line.

    Args:
        write: The log method, such as `log.warning`.
        event: The log message.
        limit: Maximum lines per `PERIOD_SECONDS`.
        code: The stable log code.
    """

    def __init__(self, write: Callable[..., object], event: str, limit: int, *, code: LogCode) -> None:
        self._write = write
        self._event = event
        self._limit = limit
        self._code = code
        self._count = 0
        """The number of lines, logged or suppressed, in the current throttling period. It is 0 between
        periods.
        """

    def log(self, **fields: object) -> None:
        """Log a line, or only count it if the limit has been reached."""
        if not self._count:
            # Use an empty context, so that the summary is not attributed to the first line's service.
            asyncio.get_running_loop().call_later(PERIOD_SECONDS, self._end_period, context=Context())
        self._count += 1
        if self._count <= self._limit:
            self._write(self._event, code=self._code, **fields)

    def _end_period(self) -> None:
        if self._count > self._limit:
            self._write(self._event, code=self._code, more=self._count - self._limit, seconds=PERIOD_SECONDS)
        self._count = 0
