"""A deterministic asyncio event loop with virtual time and no sockets or threads.

The loop takes the next scheduled call, advances its clock to that time and runs the call. It then runs all
ready callbacks before taking another scheduled call, even one for the same time. Calls for the same time run
in the order in which they were scheduled, so a program always executes in the same order.
"""

import asyncio
import heapq
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from typing import Any, TypeVarTuple

Arguments = TypeVarTuple("Arguments")

MAX_CALLS_PER_INSTANT = 1_000_000
"""Maximum number of calls that may run without time advancing. Exceeding it indicates an infinite loop."""
COMPACTION_THRESHOLD = 1_000
"""Minimum number of cancelled calls before they are purged. They must also be over half of the schedule."""


class SimulationStuckError(RuntimeError):
    """The simulation is livelocked (time never advances) or deadlocked (nothing is scheduled)."""


class VirtualTimeLoop(asyncio.BaseEventLoop):
    """An event loop with virtual time, counted in steps. One second is `steps_per_second` steps."""

    def __init__(self, steps_per_second: float = 1.0) -> None:
        super().__init__()
        self.now = 0.0
        """The current simulated time in steps."""
        self.steps_per_second = steps_per_second
        self.cause: int | None = None
        """ID of the message whose receipt caused the current call."""
        self.failure: Exception | None = None
        """An error that aborts the run, even if the algorithm's code caught it."""
        self.before_event: Callable[[], None] | None = None
        """Hook that runs before each scheduled call."""
        self.after_event: Callable[[], None] | None = None
        """Hook that runs after each scheduled call and the callbacks that it made ready."""
        self.on_blocking_sleep: Callable[[], None] | None = None
        """Hook that runs in place of `time.sleep`. See `blocking_sleep`."""
        self._calls: list[tuple[float, int, Callable[[Any], object], Any]] = []
        self._sequence = 0
        self._soon: deque[asyncio.Handle] = deque()
        self._cancelled = 0
        self._calls_this_instant = 0
        """Number of scheduled calls run at the current time."""

    # Scheduling

    def time(self) -> float:
        """Return the time in seconds."""
        return self.now / self.steps_per_second

    def progress(self) -> tuple[float, int]:
        """Return (current time, number of calls scheduled so far). The watchdog uses it to detect stalls."""
        return self.now, self._sequence

    def schedule(self, when: float, call: Callable[[Any], object], argument: Any = None) -> None:
        """Schedule a call.

        Args:
            when: Time in steps. A time in the past means now.
            argument: The call's only argument. If its `cancelled()` returns True, the call may be purged.
        """
        self._sequence += 1
        heapq.heappush(self._calls, (when if when > self.now else self.now, self._sequence, call, argument))

    def record_cancellation(self) -> None:
        """Count a cancelled call.

        Purge cancelled calls from the schedule once `COMPACTION_THRESHOLD` is passed.
        """
        self._cancelled += 1
        if self._cancelled > COMPACTION_THRESHOLD and self._cancelled > len(self._calls) // 2:
            self._calls[:] = [entry for entry in self._calls if not _is_cancelled(entry[3])]
            heapq.heapify(self._calls)
            self._cancelled = 0

    def call_at(
        self,
        when: float,
        callback: Callable[[*Arguments], object],
        *args: *Arguments,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        """Schedule a callback for the simulated time `when`, in seconds."""
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        steps = when
        if self.steps_per_second != 1:
            # Round so that times on a whole step stay exact. Do not round when a step is a second: code that
            # compares the clock with a deadline would keep waiting if it woke up early.
            steps = round(when * self.steps_per_second, 6)
        self.schedule(steps, self._fire, handle)
        return handle

    def call_later(
        self,
        delay: float,
        callback: Callable[[*Arguments], object],
        *args: *Arguments,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_soon(
        self, callback: Callable[[*Arguments], object], *args: *Arguments, context: Context | None = None
    ) -> asyncio.Handle:
        """Queue a callback to run before time advances."""
        handle = asyncio.Handle(callback, args, self, context)
        self._soon.append(handle)
        return handle

    def call_soon_threadsafe(
        self, callback: Callable[[*Arguments], object], *args: *Arguments, context: Context | None = None
    ) -> asyncio.Handle:
        """Same as `call_soon`, because there is only one thread.

        asyncio uses this method to close abandoned asynchronous generators.
        """
        return self.call_soon(callback, *args, context=context)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        self.record_cancellation()

    def _fire(self, handle: asyncio.TimerHandle) -> None:
        self.cause = None
        if not handle.cancelled():
            handle._run()

    # Execution

    def step(self) -> bool:
        """Run the next scheduled call and the callbacks that it makes ready.

        Return False if nothing was scheduled.

        Raises:
            SimulationStuckError: Calls keep running without time advancing.
        """
        with self._as_running_loop():
            if self._soon:
                self._drain()
            if not self._calls:
                return False
            self._run_next_call()
            return True

    def run_until(self, end: float) -> None:
        """Run all calls scheduled up to step `end`, then set the clock to `end`.

        Raises:
            SimulationStuckError: Calls keep running without time advancing.
        """
        with self._as_running_loop():
            if self._soon:
                self._drain()
            calls = self._calls
            while calls and calls[0][0] <= end:
                self._run_next_call()
            self.now = max(self.now, end)

    @contextmanager
    def _as_running_loop(self) -> Iterator[None]:
        """Make this the thread's running loop for a `with` block, even if another event loop is running."""
        outer = asyncio._get_running_loop()
        task = asyncio.current_task(outer) if outer else None
        if outer and task:
            # Since Python 3.14, a thread has one current task, which must be left before another runs.
            asyncio._leave_task(outer, task)
        asyncio._set_running_loop(self)
        try:
            yield
        finally:
            asyncio._set_running_loop(outer)
            if outer and task:
                asyncio._enter_task(outer, task)

    def _run_next_call(self) -> None:
        when, _, call, argument = heapq.heappop(self._calls)
        if when > self.now:
            self.now = when
            self._calls_this_instant = 0
        else:
            self._count_same_instant_call()
        if self.before_event is not None:
            self.before_event()
        call(argument)
        if self._soon:
            self._drain()
        if self.failure is not None:
            raise self.failure
        if self.after_event is not None:
            self.after_event()

    def _count_same_instant_call(self) -> None:
        self._calls_this_instant += 1
        if self._calls_this_instant > MAX_CALLS_PER_INSTANT:
            raise SimulationStuckError(
                f"at step {self.now:g}, {MAX_CALLS_PER_INSTANT:,} calls follow each other without a wait"
            )

    def _drain(self) -> None:
        """Run ready callbacks until none remain."""
        soon = self._soon
        count = 0
        while soon:
            handle = soon.popleft()
            if not handle.cancelled():
                handle._run()
            count += 1
            if count > MAX_CALLS_PER_INSTANT:
                raise SimulationStuckError(
                    f"at step {self.now:g}, {MAX_CALLS_PER_INSTANT:,} calls follow each other without a wait"
                )

    def _run_once(self) -> None:
        """Run one iteration for the inherited `run_forever` and `run_until_complete`."""
        if self._soon:
            self._drain()
        elif self._calls:
            self._run_next_call()
        else:
            raise SimulationStuckError("deadlock: every task is waiting, and no event is scheduled")

    def stop(self) -> None:
        """Stop `run_forever` after the currently ready callbacks."""
        self.call_soon(lambda: None)
        super().stop()

    def clear_schedule(self) -> None:
        """Drop all scheduled calls. Ready callbacks still run in the next `run_until`."""
        self._calls.clear()

    def close(self) -> None:
        """Close the loop and discard all scheduled calls and ready callbacks."""
        self._soon.clear()
        self._calls.clear()
        super().close()

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:  # type: ignore[override]
        """Raise `RuntimeError`: the simulator has no threads, and therefore no DNS lookups either."""
        raise RuntimeError("the simulator has no threads and no network outside its world")


def _is_cancelled(argument: Any) -> bool:
    cancelled = getattr(argument, "cancelled", None)
    return cancelled is not None and bool(cancelled())
