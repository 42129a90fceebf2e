"""The queue for requests that arrive while every replica is at its concurrency limit.

With `--max-concurrency`, each replica has a fixed number of slots, and each in-flight request takes one. A
freed slot goes directly to the next queued request, so that new arrivals cannot overtake it. The queue is
fair between clients (see `fair_queue`).
"""

import asyncio
import math
from collections.abc import Callable
from typing import Final

from loadbalancer.net.poller import Poller
from loadbalancer.proxy.dispatch.fair_queue import FairQueue, QueueEntry
from loadbalancer.proxy.dispatch.retry_state import RetryState
from loadbalancer.routing.routing_file import RoutingFileError
from loadbalancer.routing.snapshot import Snapshot, SnapshotSource
from loadbalancer.routing.upstream import Upstream

MAX_SKIPPED: Final = 64
"""The maximum number of queued requests to skip while searching for one that can use a free concurrency slot.
A request is skipped if it needs a different replica.
"""


class Waiter:
    """A request that is waiting in the concurrency queue.

    It is woken when a concurrency slot has been reserved in `retry_state`, or when it has to leave the queue
    without one.
    """

    __slots__ = ("retry_state",)

    def __init__(self, retry_state: RetryState) -> None:
        self.retry_state = retry_state

    @property
    def is_waiting(self) -> bool:
        """Whether the request has neither been woken nor given up."""
        raise NotImplementedError

    def wake(self) -> None:
        """End the wait. The request does not continue within this call, because the caller may be in the
        middle of another request.
        """
        raise NotImplementedError


class TaskWaiter(Waiter):
    """A request that waits in a task, for the future `wakeup`."""

    __slots__ = ("wakeup",)

    def __init__(self, retry_state: RetryState) -> None:
        super().__init__(retry_state)
        self.wakeup: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @property
    def is_waiting(self) -> bool:
        return not self.wakeup.done()

    def wake(self) -> None:
        self.wakeup.set_result(None)


class CallbackWaiter(Waiter):
    """A request that waits without a task, and continues when `resume` is called with None.

    If a response has freed the slot, that happens in the same event loop iteration. The callback of a future
    would need another iteration, and cost more than the rest of the wait.
    """

    __slots__ = ("_is_cancelled", "_is_woken", "_poller", "_resume")

    def __init__(self, retry_state: RetryState, poller: Poller, resume: Callable[[None], None]) -> None:
        super().__init__(retry_state)
        self._poller = poller
        self._resume = resume
        self._is_woken = False
        self._is_cancelled = False

    @property
    def is_waiting(self) -> bool:
        return not self._is_woken and not self._is_cancelled

    def wake(self) -> None:
        self._is_woken = True
        self._poller.defer(self._resume_unless_cancelled)

    def cancel(self) -> None:
        """Prevent the call of `resume`, even if the request has been woken."""
        self._is_cancelled = True

    def _resume_unless_cancelled(self) -> None:
        if not self._is_cancelled:
            self._resume(None)


def has_free_slot(snapshot: Snapshot) -> bool:
    """Return whether any upstream is below its concurrency limit. Asking the policy would be far slower."""
    limit = snapshot.limit
    for upstream in snapshot.upstreams:  # noqa: SIM110 (a generator is slow in the pure Python build)
        if upstream.in_flight < limit:
            return True
    return False


class ConcurrencyQueue:
    """Assigns free concurrency slots to queued requests.

    Args:
        limit: The number of slots per replica, or infinity to disable the queue.
        source: Publishes the routing snapshots.
        choose: Returns an upstream with a free slot for a request, or None if there is none.
        awaits_own_replica: Returns whether a sticky request waits for a replica that is out of rotation.
    """

    def __init__(
        self,
        limit: float,
        source: SnapshotSource,
        choose: Callable[[RetryState], Upstream | None],
        awaits_own_replica: Callable[[RetryState], bool] | None = None,
    ) -> None:
        self.limit = limit
        self.queued = 0
        """The number of queued requests."""
        self._source = source
        self._choose = choose
        self._awaits_own_replica = awaits_own_replica
        self._queue: FairQueue[Waiter] = FairQueue()
        self._deadlines: dict[Waiter, float] = {}
        """The deadlines from `wake_at`, earliest first. They share one timer, because a timer for each would
        cost more than the rest of a wait.
        """
        self._has_timer = False
        if limit < math.inf:
            source.on_change.append(self._on_snapshot_changed)
            self._on_snapshot_changed()

    def applies_to(self, retry_state: RetryState) -> bool:
        """Whether the request has to wait because the replicas are at their concurrency limit, rather than
        because no suitable replica is in rotation.
        """
        awaits_own_replica = self._awaits_own_replica
        if retry_state.cookies and awaits_own_replica is not None and awaits_own_replica(retry_state):
            return False

        if self.limit < math.inf:
            for upstream in self._source.snapshot.upstreams:
                if upstream.share > 0 and upstream not in retry_state.tried:
                    return True
        return False

    def join(self, waiter: Waiter) -> QueueEntry[Waiter] | None:
        """Queue a request, and return its entry, which the caller must pass to `leave` in any case. Return
        None if a slot has been reserved at once.
        """
        retry_state = waiter.retry_state
        if has_free_slot(self._source.snapshot) and (upstream := self._choose(retry_state)) is not None:
            # The queued requests need other replicas, so this request does not overtake them.
            retry_state.reserve(upstream)
            return None

        entry = self._queue.push(retry_state.client, waiter)
        self.queued = len(self._queue)
        return entry

    def wake_at(self, waiter: Waiter, deadline: float) -> None:
        """End a request's wait at `deadline`, which must not be earlier than that of any previous call."""
        self._deadlines[waiter] = deadline
        if not self._has_timer:
            self._set_timer(deadline)

    def leave(self, entry: QueueEntry[Waiter]) -> None:
        """Remove a request whose wait has ended, or whose client has left."""
        if entry.item in self._deadlines:  # Compiled, this is faster than `pop`.
            del self._deadlines[entry.item]
        self._queue.remove(entry)
        self.queued = len(self._queue)

    async def wait(self, retry_state: RetryState, deadline: float) -> None:
        """Wait in the queue until a concurrency slot has been reserved in `retry_state`.

        The wait ends without a reservation if the service is paused or no suitable replica is left in
        rotation.

        Raises:
            TimeoutError: `deadline`, in event loop time, has passed.
        """
        waiter = TaskWaiter(retry_state)
        entry = self.join(waiter)
        if entry is None:
            return
        try:
            async with asyncio.timeout_at(deadline):
                await waiter.wakeup
        except TimeoutError:
            if retry_state.reserved is None:  # Otherwise a slot was reserved at the last moment.
                raise
        finally:
            self.leave(entry)

    def _set_timer(self, deadline: float) -> None:
        self._has_timer = True
        asyncio.get_running_loop().call_at(deadline, self._wake_expired, deadline)

    def _wake_expired(self, due: float) -> None:
        self._has_timer = False
        now = max(due, asyncio.get_running_loop().time())  # A timer may fire a little early.

        expired: list[Waiter] = []
        for waiter, deadline in self._deadlines.items():
            if deadline > now:
                self._set_timer(deadline)
                break
            expired.append(waiter)

        for waiter in expired:
            del self._deadlines[waiter]
            if waiter.is_waiting:
                waiter.wake()

    def _on_snapshot_changed(self) -> None:
        snapshot = self._source.snapshot
        for upstream in snapshot.upstreams + snapshot.ejected:
            upstream.on_release = self._on_released
        if not self._queue:
            return
        if snapshot.paused:
            self._wake_all()
        else:
            self._assign_slots(scan_all=True)

    def _on_released(self) -> None:
        if self.queued:
            self._assign_slots()

    def _assign_slots(self, *, scan_all: bool = False) -> None:
        """Assign free concurrency slots to queued requests in queue order.

        The search normally stops after `MAX_SKIPPED` requests that cannot use a free slot. With `scan_all`,
        it examines every request, which is necessary after the set of replicas has changed.
        """
        # Without `scan_all`, a request has just released its slot.
        has_slot = not scan_all or has_free_slot(self._source.snapshot)

        skipped: list[QueueEntry[Waiter]] = []
        while (scan_all or len(skipped) < MAX_SKIPPED) and (entry := self._queue.pop()) is not None:
            waiter = entry.item
            if not waiter.is_waiting:
                continue  # The request was cancelled or timed out.

            try:
                upstream = self._choose(waiter.retry_state) if has_slot else None
            except RoutingFileError as error:
                # The caller is another request, which has only freed its slot.
                waiter.retry_state.routing_error = error
                waiter.wake()
                continue

            if upstream is not None:
                waiter.retry_state.reserve(upstream)
                waiter.wake()
                self._queue.mark_served(entry)
                has_slot = has_free_slot(self._source.snapshot)
                if not scan_all and not has_slot:
                    break
            elif not self.applies_to(waiter.retry_state):
                waiter.wake()
            else:
                skipped.append(entry)
                if not scan_all and self._can_use_any_replica(waiter.retry_state):
                    break  # All are full, then.
        for entry in skipped:
            self._queue.put_back(entry)
        self.queued = len(self._queue)

    def _can_use_any_replica(self, retry_state: RetryState) -> bool:
        snapshot = self._source.snapshot
        has_zero_weight = len(snapshot.candidates) < len(snapshot.upstreams)
        return not (retry_state.tried or retry_state.cookies or has_zero_weight)

    def _wake_all(self) -> None:
        while (entry := self._queue.pop()) is not None:
            if entry.item.is_waiting:
                entry.item.wake()
        self.queued = 0
