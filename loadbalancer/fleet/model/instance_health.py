"""The evidence about the health of one instance. `fleet.rules.health` judges it."""

import asyncio
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from loadbalancer.fleet.model.heartbeat_log import HeartbeatResult
from loadbalancer.fleet.model.replica_load import ReportedLoad
from loadbalancer.fleet.rules.health.busy_detection import ProbeHistory
from loadbalancer.fleet.rules.health.ejection_state import EjectionStateMachine
from loadbalancer.fleet.rules.health.shared_outage import OutageRecord
from loadbalancer.fleet.rules.health.unanswered_requests import UnansweredHistory
from loadbalancer.routing.failed_attempts import MAX_FAILED_ATTEMPTS, FailedAttempt


@dataclass(frozen=True, slots=True)
class ServerHistory:
    """The state of an external server's health checks, which passes from one of its instances to the next."""

    ejections: EjectionStateMachine
    slow_start_factor: float
    is_on_probation: bool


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
    load: ReportedLoad = ReportedLoad.NORMAL
    """The load in the last heartbeat that has passed."""
    load_reported_at: float = -math.inf
    ejections: EjectionStateMachine | None = field(default=None, repr=False)
    """The ejections so far, or None until the instance is monitored."""
    slow_start_factor: float = 1.0
    """The fraction of its normal traffic that slow start last gave the instance."""
    has_inherited_ejection: bool = False
    """Whether the instance's external server was ejected when the instance took it over."""
    _inherited: ServerHistory | None = field(default=None, repr=False)
    inherited_failures: tuple[FailedAttempt, ...] = field(default=(), repr=False)
    """The last requests that the instance's external server has failed under earlier instances."""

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

    def record_load(self, load: ReportedLoad, now: float) -> None:
        self.load, self.load_reported_at = load, now

    def record_slow_start(self, factor: float) -> None:
        self.slow_start_factor = factor

    def track_ejections(self, ejections: EjectionStateMachine) -> None:
        self.ejections = ejections

    def inherit(self, history: ServerHistory) -> None:
        """Keep the history of the instance's external server for the monitor that is about to start."""
        self._inherited = history
        self.has_inherited_ejection = history.ejections.current is not None
        self.ejections, self.slow_start_factor = history.ejections, history.slow_start_factor

    def inherit_failures(self, attempts: Sequence[FailedAttempt]) -> None:
        self.inherited_failures = tuple(attempts[-MAX_FAILED_ATTEMPTS:])

    def take_inherited(self) -> ServerHistory | None:
        """Return what `inherit` has recorded, but only once."""
        history, self._inherited = self._inherited, None
        return history

    def record_outage(self, outage: OutageRecord | None) -> None:
        self.outage = outage

    def confirm_orphans(self, count: int) -> None:
        self.finished_orphans = count
