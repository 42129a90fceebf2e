"""Learns how long a replica keeps idle connections open. No I/O.

If a replica closes an idle connection just as a request is sent on it, the proxy cannot tell whether the
request was processed. Most requests are then sent again, but a POST would have to fail. A request that is not
retryable therefore uses a connection only while the replica's idle timeout is known to be far away.
"""

import math
from typing import Final

FRESH_SECONDS: Final = 0.1
"""How long after its last response a connection is assumed not to be closed by the replica, even if nothing
is known about the replica. Common servers close idle connections only after seconds.
"""

MARGIN_SECONDS: Final = 0.2
"""The distance that is kept from the longest idle time that a connection has survived. It covers the
resolution of the clock and the time that a request takes to reach the replica.
"""

CLOSE_MEMORY_SECONDS: Final = 60.0
"""How long a close counts as evidence of the idle timeout. It may have had another cause, such as the restart
of one of the replica's workers.
"""

RACE_MEMORY_SECONDS: Final = 3600.0
"""How long a close that met a request counts as evidence. A replica may have several timeouts, and learning
the shortest one again can cost another request.
"""


class IdleTimeoutEstimate:
    """What the idle connections to one replica have shown about its idle timeout."""

    def __init__(self) -> None:
        self.safe_seconds = FRESH_SECONDS
        """The longest idle time after which a connection may carry a request that is not retryable."""
        self._longest_open = 0.0
        self._shortest_closed = math.inf
        self._forget_at = math.inf
        self._shortest_race = math.inf
        self._forget_race_at = math.inf

    def record_open(self, idle_seconds: float, now: float) -> None:
        """Record that a connection is still open after being idle for `idle_seconds`."""
        self._forget_old_close(now)
        self._longest_open = max(self._longest_open, idle_seconds)
        self._update()

    def record_closed(self, idle_seconds: float, now: float) -> None:
        """Record that the replica closed a connection that had been idle for `idle_seconds`."""
        self._forget_old_close(now)
        if idle_seconds <= self._shortest_closed:
            self._shortest_closed, self._forget_at = idle_seconds, now + CLOSE_MEMORY_SECONDS
        self._update()

    def record_lost_race(self, idle_seconds: float, now: float) -> None:
        """Record that the replica closed a connection instead of responding, `idle_seconds` after its
        previous response.
        """
        self._forget_old_close(now)
        # No idle timeout is as short as `FRESH_SECONDS`, so such a close has another cause.
        if FRESH_SECONDS < idle_seconds <= self._shortest_race:
            self._shortest_race = idle_seconds
            self._forget_race_at = now + RACE_MEMORY_SECONDS
        self._update()

    def _forget_old_close(self, now: float) -> None:
        if now >= self._forget_race_at:
            self._shortest_race = self._forget_race_at = math.inf
        if now >= self._forget_at:
            self._longest_open, self._shortest_closed, self._forget_at = 0.0, math.inf, math.inf

    def _update(self) -> None:
        # Some servers check their timeouts only periodically, so a close can come well after the timeout.
        known = min(self._longest_open - MARGIN_SECONDS, self._shortest_closed / 2, self._shortest_race / 2)
        self.safe_seconds = max(FRESH_SECONDS, known)
