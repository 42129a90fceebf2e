"""The replacement of a replica's instance by one of another revision, in a deployment or a restart. No I/O.

A `Replacement` is derived from the replica's instances whenever it is needed, so it cannot disagree with
them. `docs/design/core.md` has a table of its states.
"""

from dataclasses import dataclass
from enum import Enum, auto

from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.fleet.model.instance import Instance, InstancePhase


def compute_head_start(version: ServiceVersion) -> float:
    """Return for how many seconds after its launch a successor of this version postpones a repair.

    A healthy successor is ready before a repair would be, so the repair could only take its memory or
    undo its migrations. One that hangs must not keep the replica down for its whole timeout, however.
    """
    return version.spec.start_timeout / 2


class ReplacementState(Enum):
    """How far a replacement has come. The old instance serves in the first three states."""

    PENDING = auto()
    """The successor has not been started yet."""
    STARTING = auto()
    """The successor is starting."""
    READY = auto()
    """The successor is ready, and has yet to enter the rotation."""
    WAITING = auto()
    """The old instance has failed, and the successor is starting and still has its head start."""
    DOWN = auto()
    """The old instance has failed, and its revision starts again once the restart backoff has ended."""
    REPAIRING = auto()
    """The old instance has failed, and its revision is starting again."""


@dataclass(frozen=True, slots=True)
class Replacement:
    """The instances that take part in a replacement, at one moment.

    Args:
        old: The instance whose revision the replica keeps until the successor serves.
        successor: The instance of the target revision, if it has been started.
        repair: The instance that starts the revision of `old` again, because `old` has failed and the
            successor may never become ready.
    """

    old: Instance
    successor: Instance | None
    repair: Instance | None

    @property
    def is_old_lost(self) -> bool:
        """Whether the old instance has failed, so that the replica is down."""
        return self.old.phase is not InstancePhase.SERVING

    @property
    def head_start_ends_at(self) -> float:
        """The event loop time before which no repair begins, or 0 if no successor is starting."""
        successor = self.successor
        if successor is None or successor.phase is not InstancePhase.STARTING:
            return 0.0
        return successor.head_start_ends_at

    def get_state(self, now: float) -> ReplacementState:
        """Return the state at the event loop time `now`."""
        if self.repair is not None:
            return ReplacementState.REPAIRING
        if self.is_old_lost:
            return ReplacementState.WAITING if now < self.head_start_ends_at else ReplacementState.DOWN
        if self.successor is None:
            return ReplacementState.PENDING

        is_starting = self.successor.phase is InstancePhase.STARTING
        return ReplacementState.STARTING if is_starting else ReplacementState.READY
