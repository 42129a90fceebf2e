"""Freezes all programs of some pools for a moment, so that their files can be copied.

A copy of frozen programs' files is like the disk after a power failure, from which every database recovers.
Backups rely on that, and so need to know no database's format.

The rest of the pool must not take a freeze for a failure. Requests wait in the queue, health checks that
overlap the freeze do not count, and starts and stops wait for its end.

Nothing of this is stored. If the load balancer is killed, the backend thaws the programs: at once if it can,
and otherwise when the next load balancer adopts them.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import Any

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.backend import Backend
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.replacement import find_stop_problem
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.pause import PauseController, ResumeCause

MAX_FREEZE_SECONDS = 30.0

THAW_SECONDS = 5.0
"""How much longer than a freeze its requests may wait, so that they are not forwarded before the thaw."""

IDLE_TIMEOUT_SECONDS = 120.0
"""How long a freeze waits for the starts, stops and freezes that are in progress."""

IDLE_POLL_SECONDS = 0.05


class FreezeTimeoutError(BackendError):
    """The work during a freeze has not finished in time. The programs run again."""

    code = ErrorCode.FREEZE_FAILED


@dataclass(slots=True)
class Freeze:
    """The result of a freeze, which is complete when its block has ended."""

    seconds: float = 0.0


class Freezer:
    """One pool's part in a freeze. Pass it to `freeze`.

    Args:
        list_jobs: Returns the instances of the running jobs, which no replica owns.
    """

    def __init__(
        self,
        backend: Backend,
        replica_set: ReplicaSet,
        pauses: PauseController[Any],
        list_jobs: Callable[[], Iterable[Instance]] = list,
    ) -> None:
        self.backend = backend
        self.replica_set = replica_set
        self._pauses = pauses
        self.list_jobs = list_jobs
        self._pause_deadline: float | None = None

    @property
    def name(self) -> str:
        return self.replica_set.name or "the service"

    @property
    def is_holding_requests(self) -> bool:
        """Whether the present pause is that of a freeze, which ends it by itself."""
        return self.replica_set.publisher.snapshot.paused_until == self._pause_deadline

    def list_instances(self) -> list[Instance]:
        """Return the instances that the backend has started."""
        replicas = self.replica_set.all_replicas
        instances = [instance for replica in replicas for instance in replica.instances]
        instances += self.list_jobs()
        return [instance for instance in instances if instance.id and instance.origin is None]

    @contextmanager
    def hold_requests(self, seconds: float) -> Iterator[None]:
        """Queue new requests, which would otherwise time out or overflow a frozen replica's backlog."""
        # Somebody else's pause, and maintenance mode, must outlast the freeze.
        if self.replica_set.publisher.snapshot.paused:
            yield
            return

        self._pause_deadline = asyncio.get_running_loop().time() + seconds
        self._pauses.pause_until(self._pause_deadline, "while the data is copied")
        try:
            yield
        finally:
            if self.is_holding_requests:
                self._pauses.resume("the freeze has ended", ResumeCause.THAWED)


@asynccontextmanager
async def freeze(
    pools: Sequence[Freezer], *, dependents: Sequence[Freezer] = (), seconds: float = MAX_FREEZE_SECONDS
) -> AsyncIterator[Freeze]:
    """Freeze the replicas, workers and jobs of `fleets` for the duration of the block.

    Args:
        dependents: Pools that keep running, but whose health checks may block on a frozen program.
        seconds: The time after which the block is cancelled.

    Raises:
        FreezeTimeoutError: The block was cancelled.
        BackendError: A program could not be frozen, or has not stayed frozen.
    """
    clock = asyncio.get_running_loop().time
    result = Freeze()
    await _wait_until_idle(pools)

    async with AsyncExitStack() as stack:
        # Nothing is awaited before the gates are closed, so the lists of instances stay complete.
        for pool in pools:
            stack.enter_context(pool.replica_set.freeze_gate.close())
        for pool in (*pools, *dependents):
            for instance in pool.list_instances():
                stack.enter_context(instance.health.excuse_for_freeze())
        for pool in pools:
            stack.enter_context(pool.hold_requests(seconds + THAW_SECONDS))

        # The time limit ends before the thaw begins, so that it cannot cancel the thaw.
        started_at = clock()
        try:
            async with asyncio.timeout(seconds) as limit:
                for pool in pools:
                    if instances := pool.list_instances():
                        await stack.enter_async_context(pool.backend.freeze(instances, seconds))
                yield result
        except TimeoutError:
            if not limit.expired():
                raise
            names = ", ".join(pool.name for pool in pools)
            raise FreezeTimeoutError(
                f"the files of {names} were not copied within the {seconds:g} s that a freeze may last"
            ) from None

    result.seconds = clock() - started_at


async def wait_until_stopped(replica_set: ReplicaSet) -> None:
    """Wait until a quiesced pool has no instance. Raise `BackendError` if one cannot be stopped."""
    # An instance of an earlier version would otherwise serve its assets until the skew window ends.
    for replica in replica_set.replicas:
        for instance in replica.instances:
            if instance.is_lingering:
                instance.stop_lingering()

    await replica_set.wait_until(
        lambda: all(
            not replica.instances or find_stop_problem(replica) for replica in replica_set.all_replicas
        )
    )
    for replica in replica_set.all_replicas:
        if replica.instances:
            raise BackendError(
                f"{replica.hostname} could not be stopped: {find_stop_problem(replica)}",
                code=ErrorCode.REPLICA_STOP_FAILED,
            )


async def _wait_until_idle(pools: Sequence[Freezer]) -> None:
    clock = asyncio.get_running_loop().time
    deadline = clock() + IDLE_TIMEOUT_SECONDS

    while busy := [pool.name for pool in pools if not pool.replica_set.freeze_gate.is_idle]:
        if clock() >= deadline:
            raise BackendError(
                f"cannot freeze {', '.join(busy)} while a replica or a job is being started or stopped; try "
                "again when that has ended",
                code=ErrorCode.FREEZE_FAILED,
            )
        await asyncio.sleep(IDLE_POLL_SECONDS)
