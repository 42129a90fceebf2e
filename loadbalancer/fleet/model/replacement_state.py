"""The replacement of a replica's instance by one of another revision, in a deployment or a restart. No I/O.

A `Replacement` is derived from the replica's instances whenever it is needed, so it cannot disagree with
them. `docs/design/core.md` has a table of its states.
"""

from dataclasses import dataclass
from enum import Enum, auto

from loadbalancer.fleet.model.instance import Instance, InstancePhase


class ReplacementState(Enum):
    """How far a replacement has come. The old instance serves in the first three states."""

    PENDING = auto()
    """The successor has not been started yet."""
    STARTING = auto()
    """The successor is starting."""
    READY = auto()
    """The successor is ready, and has yet to enter the rotation."""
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
    def state(self) -> ReplacementState:
        if self.is_old_lost:
            return ReplacementState.DOWN if self.repair is None else ReplacementState.REPAIRING
        if self.successor is None:
            return ReplacementState.PENDING

        is_starting = self.successor.phase is InstancePhase.STARTING
        return ReplacementState.STARTING if is_starting else ReplacementState.READY
