"""The FIFO read/write lock that orders all changes of a pool's membership and heartbeat counts.

Readers share the lock, and a writer holds it exclusively. The lock is granted in order of arrival, so neither
readers nor writers starve. An update of the desired state is a writer that keeps the lock while the new state
is saved, so that operations take effect in the order in which they arrived. Nobody holds the lock while a
replica starts or drains. A command that depends on that waits in `fleet.command_queue` before it comes here.

Slow storage must not keep a dead replica from being replaced. If an update is still being saved
`MAX_STORE_WAIT_SECONDS` after it arrived, it therefore releases the lock temporarily and lets other readers
and writers go first. One update never overtakes another.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any

from fifolock import FifoLock

MAX_STORE_WAIT_SECONDS = 0.1
"""The longest time that saving the desired state can delay other users of the lock, however many state
updates are queued ahead of them.
"""

HeldModes = Mapping[type, int]


class SharedLockMode(asyncio.Future[None]):
    """The `fifolock` mode for readers, any number of which can hold the lock together."""

    @staticmethod
    def is_compatible(holds: HeldModes) -> bool:
        """Return whether this mode can be granted alongside the modes currently held."""
        return not holds[ExclusiveLockMode]


class ExclusiveLockMode(asyncio.Future[None]):
    """The `fifolock` mode for a writer, which holds the lock alone."""

    @staticmethod
    def is_compatible(holds: HeldModes) -> bool:
        """Return whether this mode can be granted alongside the modes currently held."""
        return not holds[SharedLockMode] and not holds[ExclusiveLockMode]


class PendingUpdate:
    """An update of the desired state that holds the pool's lock or is waiting for it. See
    `FifoReadWriteLock.update`.
    """

    def __init__(self, lock: "FifoReadWriteLock") -> None:
        self._lock = lock
        self._held = AsyncExitStack()
        self._loop = asyncio.get_running_loop()
        self._step_aside_at = self._loop.time() + MAX_STORE_WAIT_SECONDS
        self.is_first: asyncio.Future[None] = self._loop.create_future()
        """Resolved when all earlier updates have finished."""

    async def acquire(self) -> None:
        await self._held.enter_async_context(self._lock.write())

    async def release(self) -> None:
        await self._held.aclose()

    async def wait_for(self, event: "asyncio.Future[Any]", timeout: float | None = None) -> None:
        """Wait for `event` for at most `timeout` seconds.

        Once this update is `MAX_STORE_WAIT_SECONDS` old, the lock is released for the rest of the wait, so
        that other readers and writers can proceed. The caller holds the lock again when this method returns.
        """
        started_at = self._loop.time()
        if not event.done() and started_at < self._step_aside_at:
            await asyncio.wait({event}, timeout=self._step_aside_at - started_at)
        if not event.done():
            await self.step_aside(
                event, None if timeout is None else started_at + timeout - self._loop.time()
            )

    async def step_aside(self, event: "asyncio.Future[Any]", timeout: float | None = None) -> None:
        """Release the lock, wait for `event` for at most `timeout` seconds, and acquire the lock again."""
        await self.release()
        await asyncio.wait({event}, timeout=timeout)
        await self.acquire()


class FifoReadWriteLock:
    """A first-come, first-served read/write lock. It is not reentrant."""

    def __init__(self) -> None:
        self._lock = FifoLock()
        self._holders: dict[asyncio.Task[Any] | None, type] = {}
        self._updates: deque[PendingUpdate] = deque()

    @property
    def is_held(self) -> bool:
        """Whether the current task holds the lock."""
        return asyncio.current_task() in self._holders

    @property
    def has_pending_update(self) -> bool:
        """Whether an update of the desired state is in progress or is waiting for the lock."""
        return bool(self._updates)

    def check_writer(self) -> None:
        """Raise `RuntimeError` unless the current task holds the lock exclusively."""
        if self._holders.get(asyncio.current_task()) is not ExclusiveLockMode:
            raise RuntimeError("this change requires the fleet's write lock")

    def read(self) -> AbstractAsyncContextManager[None]:
        """Acquire the lock in shared mode."""
        return self._hold(SharedLockMode)

    def write(self) -> AbstractAsyncContextManager[None]:
        """Acquire the lock in exclusive mode."""
        return self._hold(ExclusiveLockMode)

    @asynccontextmanager
    async def update(self) -> AsyncIterator[PendingUpdate]:
        """Acquire the lock in exclusive mode for an update of the desired state, after all earlier updates
        have finished.
        """
        update = PendingUpdate(self)
        self._updates.append(update)
        self._wake_first_update()
        try:
            await update.acquire()
            if not update.is_first.done():  # An earlier update has stepped aside, so this one does too.
                await update.step_aside(update.is_first)
            yield update
        finally:
            self._updates.remove(update)
            self._wake_first_update()
            await update.release()

    def _wake_first_update(self) -> None:
        if self._updates and not self._updates[0].is_first.done():
            self._updates[0].is_first.set_result(None)

    @asynccontextmanager
    async def _hold(self, mode: type[Any]) -> AsyncIterator[None]:
        if (task := asyncio.current_task()) in self._holders:
            raise RuntimeError("this task already holds the fleet's lock, and would wait for itself")
        holder = self._lock(mode)
        try:
            await holder.__aenter__()
        except asyncio.CancelledError:
            # After a waiter is cancelled, fifolock 0.0.20 does not wake the waiters behind it until the
            # next acquire or release, which may never come. This call wakes them.
            holder._maybe_acquire()
            raise
        self._holders[task] = mode
        try:
            yield
        finally:
            del self._holders[task]
            await holder.__aexit__(None, None, None)
