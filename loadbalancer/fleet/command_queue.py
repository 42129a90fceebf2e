"""Makes a command wait for the earlier ones whose outcome could change what it chooses or refuses.

The pool's lock is held only for moments, and never while a replica starts or drains. By itself, it would let
`/rm` choose while the replica of an earlier `/add` is still starting, and take the only one that serves. A
command therefore waits here for its turn before it asks for the lock. If its client leaves meanwhile, it is
withdrawn, because that client is likely to send it again.

Heartbeats, repairs, the autoscaler and `/rep` do not pass through this queue, so no start delays them.

Besides the conflicts of `PoolCommand.conflicts_with`, an addition waits for earlier ones that leave no
capacity for it, and the restart of a replica that is no member yet waits for every earlier command. If one of
several additions fails, the others keep their ring numbers, and the next new replica fills the gap.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from enum import Enum, auto

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.service_spec import WEB
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.util.waiting import WakeupEvent, wait_for_first

log = structlog.get_logger(__name__)

_waiting_tasks: "set[asyncio.Task[object] | None]" = set()
"""The tasks that are in `CommandQueue.wait_for_turn`, in any queue."""


def withdraw_command(task: "asyncio.Task[None]") -> None:
    """Cancel `task` only if it waits for the turn of a command, and so has not begun that."""
    if task in _waiting_tasks:
        task.cancel()


class CommandKind(Enum):
    """What a command does to the replicas. Commands of different kinds never run side by side."""

    START = auto()
    """Starts replicas or instances, like `/add` and `restart`."""
    REMOVE = auto()
    """Removes replicas. They leave the members at once, so the next removal need not wait for their drain."""
    EXCLUSIVE = auto()
    """Depends on the outcome of every earlier command, like `scale`. It runs alone."""


@dataclass(frozen=True, eq=False)
class PoolCommand:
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

    def conflicts_with(self, other: "PoolCommand") -> bool:
        """Return whether two commands of one process type must run one after another."""
        if self.kind is not other.kind or self.kind is CommandKind.EXCLUSIVE:
            return True
        return not {*map(str.lower, self.hostnames)}.isdisjoint(map(str.lower, other.hostnames))


@dataclass
class _Lane:
    """The unfinished commands of one process type."""

    size: int = 0
    running: set[PoolCommand] = field(default_factory=set)
    admission_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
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

    def is_busy(self, process: str) -> bool:
        """Return whether a process type has an unfinished command."""
        return process in self._lanes

    @asynccontextmanager
    async def take_turn(self, command: PoolCommand) -> AsyncIterator[None]:
        """Wait until `command` may begin. It counts as running until the context ends."""
        lane = self._lanes.setdefault(command.process, _Lane())
        if lane.admission_lock.locked() or self._must_wait(command, lane.running):
            reason = f"'{command.name}' waits for earlier commands"
            self._log.info("change queued", code=LogCode.CHANGE_QUEUED, reason=reason)

        lane.size += 1
        try:
            async with lane.admission_lock:
                while self._must_wait(command, lane.running):
                    await wait_for_first(lane.ended.future)
                lane.running.add(command)
            yield
        finally:
            lane.running.discard(command)
            lane.ended.interrupt()

            lane.size -= 1
            if not lane.size:
                del self._lanes[command.process]
                self._replica_set.control_requested.set()  # A configured count may have waited for this.

    async def wait_for_turn(self, command: PoolCommand) -> AsyncExitStack:
        """Like `take_turn`, for a command that another task will run. That task must close the result.

        Cancelling the caller withdraws the command.
        """
        turn = AsyncExitStack()
        task = asyncio.current_task()
        _waiting_tasks.add(task)
        try:
            await turn.enter_async_context(self.take_turn(command))
        except asyncio.CancelledError:
            reason = f"the client of '{command.name}' has left before its turn"
            self._log.info("change withdrawn", code=LogCode.CHANGE_WITHDRAWN, reason=reason)
            raise
        finally:
            _waiting_tasks.remove(task)
        return turn

    def _must_wait(self, command: PoolCommand, running: Collection[PoolCommand]) -> bool:
        if any(command.conflicts_with(other) for other in running):
            return True

        # An addition that does not fit beside the running ones may still fit if one of them fails.
        reserved = sum(other.additions for other in running)
        return reserved > 0 and command.additions + reserved > self._count_capacity()
