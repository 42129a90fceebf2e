"""The pending connection attempts to one replica, and their timeout.

Some replicas close the connection after every response, so an attempt must cost little. It has one task, and
reports its outcome to a callback. All attempts share one timer.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

from loadbalancer.errors import LoadBalancerError, UpstreamConnectTimeoutError
from loadbalancer.util.tasks import TaskCancelledError

GRACE_ITERATIONS: Final = 5
"""The number of extra event loop iterations that a connection attempt gets after its timeout.

A loaded event loop can run late, and it handles timers before sockets. The timer may therefore fire although
the replica has accepted the connection in time. An attempt needs several iterations to start, to detect that
the socket is connected, and to run the resulting callbacks.
"""

OutcomeCallback = Callable[[object], None]
"""Receives the outcome of a connection attempt: the connection, or an exception."""


class ConnectAttempt:
    """A connection that is being opened."""

    __slots__ = ("deadline", "error", "on_outcome", "task")

    def __init__(self, task: "asyncio.Task[Any]", deadline: float, on_outcome: OutcomeCallback) -> None:
        self.task = task
        self.deadline = deadline
        self.on_outcome: OutcomeCallback | None = on_outcome
        """None if nobody waits for the outcome anymore."""
        self.error: LoadBalancerError | None = None
        """The reason for which the task has been cancelled."""

    def fail(self, error: LoadBalancerError) -> None:
        """End the attempt with `error`, unless it has an outcome already."""
        if self.error is None and self.task.cancel():
            self.error = error

    def cancel(self) -> None:
        """Cancel the attempt without reporting an outcome. After the outcome, this has no effect."""
        if self.on_outcome is not None:
            self.on_outcome = None
            self.task.cancel()


class ConnectAttempts:
    """The pending connection attempts to one replica.

    Args:
        name: The replica's name, used in messages.
        timeout: The maximum seconds for an attempt.
        on_ended: Called with the outcome of every attempt, and with whether the attempt has been cancelled.
        max_extension: The most seconds that `restart_timeouts` may add to an attempt.
    """

    def __init__(
        self, name: str, timeout: float, on_ended: Callable[[object, bool], None], max_extension: float = 0.0
    ) -> None:
        self.pending: dict[asyncio.Task[Any], ConnectAttempt] = {}
        """The attempts by their tasks, in the order of their deadlines."""
        self._name = name
        self._timeout = timeout
        self._on_ended = on_ended
        self._max_extension = max_extension
        self._restarted_deadline = 0.0
        self._has_timer = False

    def start(self, opening: Coroutine[Any, Any, Any], on_outcome: OutcomeCallback) -> ConnectAttempt:
        """Run a coroutine that opens a connection. `on_outcome` is called in a later event loop iteration."""
        loop = asyncio.get_running_loop()
        task = loop.create_task(opening, name="connection attempt")
        attempt = ConnectAttempt(task, loop.time() + self._timeout, on_outcome)
        self.pending[task] = attempt
        task.add_done_callback(self._on_task_done)
        if not self._has_timer:
            self._set_timer(attempt.deadline)
        return attempt

    def restart_timeouts(self) -> None:
        """Count the timeouts from now, because the attempts wait for a replica that is making progress."""
        self._restarted_deadline = asyncio.get_running_loop().time() + self._timeout

    def fail_all(self, error: LoadBalancerError) -> None:
        for attempt in self.pending.values():
            attempt.fail(error)

    def cancel_all(self) -> "list[asyncio.Task[Any]]":
        """Cancel all attempts, and return their tasks."""
        for attempt in self.pending.values():
            attempt.cancel()
        return list(self.pending)

    def _on_task_done(self, task: "asyncio.Task[Any]") -> None:
        attempt = self.pending.pop(task)
        outcome: object
        if task.cancelled():
            outcome = attempt.error or TaskCancelledError(f"the task '{task.get_name()}' was cancelled")
        else:
            outcome = task.exception() or task.result()
        on_outcome = attempt.on_outcome
        attempt.on_outcome = None
        self._on_ended(outcome, on_outcome is None)
        if on_outcome is not None:
            on_outcome(outcome)

    def _set_timer(self, deadline: float) -> None:
        self._has_timer = True
        asyncio.get_running_loop().call_at(deadline, self._on_timer, deadline)

    def _on_timer(self, deadline: float) -> None:
        # The event loop rounds its time, so the timer may seem to be early.
        self._expire(max(deadline, asyncio.get_running_loop().time()), GRACE_ITERATIONS)

    def _expire(self, now: float, grace_iterations: int) -> None:
        """Fail the attempts that had timed out at the time `now`, and set the timer for the next one."""
        if grace_iterations and self.pending:
            asyncio.get_running_loop().call_soon(self._expire, now, grace_iterations - 1)
            return
        self._has_timer = False
        message = f"{self._name} did not accept the connection within {self._timeout:g} s"
        for attempt in self.pending.values():
            extended = min(self._restarted_deadline, attempt.deadline + self._max_extension)
            deadline = max(attempt.deadline, extended)
            if deadline > now:
                self._set_timer(deadline)
                return
            attempt.fail(UpstreamConnectTimeoutError(message))
