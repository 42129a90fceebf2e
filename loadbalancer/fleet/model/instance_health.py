"""The evidence about the health of one instance. `fleet.rules.health` judges it."""

import asyncio
import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from loadbalancer.fleet.model.heartbeat_log import HeartbeatResult
from loadbalancer.fleet.rules.health.busy_detection import ProbeHistory
from loadbalancer.fleet.rules.health.shared_outage import OutageRecord
from loadbalancer.fleet.rules.health.unanswered_requests import UnansweredHistory


@dataclass(eq=False)
class InstanceHealth:
    """What heartbeats and requests have shown about an instance. Times are those of the event loop."""

    probe_history: ProbeHistory = field(default_factory=ProbeHistory)
    """What is known about the heartbeats that were missed since the last successful one."""
    last_heartbeat_at: float = 0.0
    """The time of the last successful heartbeat."""
    missed_at_deferral: int = 0
    """The number of missed heartbeats when the reconciler last postponed replacing the instance."""
    outage: OutageRecord | None = None
    """Is set from a heartbeat that is missed or reports "not ready" until one passes."""
    readiness_failure: str = ""
    """Why the instance has been unready for its whole start timeout, until the reconciler has decided."""
    network_failure: str = ""
    """Why the instance has been declared unreachable, until it responds to a heartbeat."""
    finished_orphans: int = 0
    """How many of its orphaned requests must have ended, because it has passed a later heartbeat."""
    unanswered: UnansweredHistory = field(default_factory=UnansweredHistory, repr=False)
    freezes: int = 0
    """How many freezes in progress hold the instance, or a program for which it may be waiting."""
    thawed_at: float = -math.inf
    start_result: HeartbeatResult | None = None
    """The result of the latest heartbeat during the start, or None until the first one has ended."""

    @property
    def missed_heartbeats(self) -> int:
        """The number of consecutive missed heartbeats."""
        return self.probe_history.missed

    def overlaps_freeze_since(self, time: float) -> bool:
        """Return whether a freeze may explain the failure of a check that began at `time`."""
        return self.freezes > 0 or self.thawed_at >= time

    @contextmanager
    def excuse_for_freeze(self) -> Iterator[None]:
        """Keep the health checks that overlap the block from counting against the instance."""
        self.freezes += 1
        try:
            yield
        finally:
            self.freezes -= 1
            self.thawed_at = asyncio.get_running_loop().time()

    def mark_alive(self, now: float) -> None:
        """Record the time of a successful heartbeat. No count changes, so the write lock is not needed."""
        self.last_heartbeat_at = now

    def record_start_result(self, result: HeartbeatResult) -> None:
        self.start_result = result

    def record_outage(self, outage: OutageRecord | None) -> None:
        self.outage = outage

    def confirm_orphans(self, count: int) -> None:
        self.finished_orphans = count
