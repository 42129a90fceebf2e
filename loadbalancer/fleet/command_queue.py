"""Makes a command wait for the earlier ones whose outcome could change what it chooses or refuses.

The fleet's lock is held only for moments, and never while a replica starts or drains. By itself, it would let
`/rm` choose while the replica of an earlier `/add` is still starting, and take the only one that serves. A
command therefore waits here for its turn before it asks for the lock.

Heartbeats, repairs, the autoscaler and `/rep` do not pass through this queue, so no start delays them.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from enum import Enum, auto

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.service_spec import WEB
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.util.waiting import WakeupEvent, wait_for_first

log = structlog.get_logger(__name__)


class CommandKind(Enum):
    """What a command does to the replicas. Commands of different kinds never run side by side."""

    START = auto()
    """Starts replicas or instances, like `/add` and `restart`."""
    REMOVE = auto()
    """Removes replicas. They leave the members at once, so the next removal need not wait for their drain."""
    EXCLUSIVE = auto()
    """Depends on the outcome of every earlier command, like `scale`. It runs alone."""


@dataclass(frozen=True, eq=False)
class FleetCommand:
    """What the queue has to know of a command.

    Args:
        name: Identifies the command in the log.
        process: The process type that it changes. The commands of different types are independent.
        hostnames: The replicas that it names.
        additions: The number of replicas that it adds.
    """

    name: str
    kind: CommandKind
    process: str = WEB
    hostnames: Collection[str] = ()
    additions: int = 0

    def conflicts_with(self, other: "FleetCommand") -> bool:
        """Return whether two commands of one process type must run one after another."""
        if self.kind is not other.kind or self.kind is CommandKind.EXCLUSIVE:
            return True
        return not {*map(str.lower, self.hostnames)}.isdisjoint(map(str.lower, other.hostnames))


@dataclass
class _Lane:
    """The unfinished commands of one process type."""

    size: int = 0
    running: dict[FleetCommand, "asyncio.Task[object] | None"] = field(default_factory=dict)
    front: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held by the first command that waits. asyncio grants it in order of arrival, so none overtakes."""
    ended: WakeupEvent = field(default_factory=WakeupEvent)


class CommandQueue:
    """Lets the commands of each process type begin in their order of arrival.

    Args:
        count_capacity: Returns how many replicas the unfinished additions may add in total.
    """

    def __init__(self, replica_set: ReplicaSet, count_capacity: Callable[[], int]) -> None:
        self._replica_set = replica_set
        self._count_capacity = count_capacity
        self._log = log.bind(service=replica_set.name) if replica_set.name else log
        self._lanes: dict[str, _Lane] = {}

    @property
    def has_turn(self) -> bool:
        """Whether the current task is running a command."""
        return any(asyncio.current_task() in lane.running.values() for lane in self._lanes.values())

    def is_busy(self, process: str) -> bool:
        """Return whether a process type has an unfinished command."""
        return process in self._lanes

    @asynccontextmanager
    async def take_turn(self, command: FleetCommand) -> AsyncIterator[None]:
        """Wait until `command` may begin. It counts as running until the context ends."""
        lane = self._lanes.setdefault(command.process, _Lane())
        if lane.front.locked() or self._must_wait(command, lane.running):
            reason = f"'{command.name}' waits for earlier commands"
            self._log.info("change queued", code=LogCode.CHANGE_QUEUED, reason=reason)

        lane.size += 1
        try:
            async with lane.front:
                while self._must_wait(command, lane.running):
                    await wait_for_first(lane.ended.future)
                lane.running[command] = asyncio.current_task()
            yield
        finally:
            lane.running.pop(command, None)
            lane.ended.interrupt()

            lane.size -= 1
            if not lane.size:
                del self._lanes[command.process]
                self._replica_set.control_requested.set()  # A configured count may have waited for this.

    def _must_wait(self, command: FleetCommand, running: Collection[FleetCommand]) -> bool:
        if any(command.conflicts_with(other) for other in running):
            return True

        # An addition that does not fit beside the running ones may still fit if one of them fails.
        reserved = sum(other.additions for other in running)
        return reserved > 0 and command.additions + reserved > self._count_capacity()
