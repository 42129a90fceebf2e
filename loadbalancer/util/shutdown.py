"""Graceful shutdown: handles signals and applies deadlines to work in progress."""

import asyncio
import contextvars
import signal
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import TypeVar

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.util.subscribers import Subscribers

SHUTDOWN_SIGNALS = (signal.SIGTERM, signal.SIGINT)
"""The signals that shut the load balancer down."""

OTHER_SIGNALS = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
"""The other signals that the load balancer handles."""

T = TypeVar("T")

log = structlog.get_logger(__name__)


@dataclass(eq=False)
class _Deadline:
    """The time limit that applies to one running operation once shutdown has been requested.

    Args:
        grace_period: Seconds that the operation may continue after the first shutdown signal, or None if only
            the second signal cancels it.
        started_at: When the operation started. If that was after the first signal, the grace period is
            counted from this time.
    """

    grace_period: float | None
    started_at: float
    timeout: asyncio.Timeout = field(default_factory=lambda: asyncio.timeout(None))


class ShutdownController:
    """Handles SIGTERM and SIGINT: the first signal requests a graceful shutdown, and the second forces it.

    The controller also handles SIGHUP (reload), SIGUSR1 (reopen the access log) and SIGUSR2 (hot restart),
    which would otherwise terminate the process. If there is nothing to do, these signals only log a warning.

    Call `close` before the event loop closes.
    """

    def __init__(self) -> None:
        self.requested = asyncio.Event()
        self.forced = asyncio.Event()
        self.reason = ""
        """The reason passed to `fail`, or empty if it was not called."""
        self.on_reload: Subscribers[[]] = Subscribers()
        """Notified on SIGHUP, to reload the configuration and the TLS certificates."""
        self.on_reopen: Subscribers[[]] = Subscribers()
        """Notified on SIGUSR1, to reopen the access log file."""
        self.on_hot_restart: Subscribers[[]] = Subscribers()
        """Notified on SIGUSR2."""
        self.on_replaced: Subscribers[[]] = Subscribers()
        self.is_replaced = False
        """Whether the shutdown is that of a process which a hot restart has replaced."""
        self._stop_signals: Counter[bool] = Counter()
        """The shutdown signals so far, by whether the relay has passed them on."""
        self.on_force: Subscribers[[]] = Subscribers()
        """Notified on the second shutdown signal."""
        self._deadlines: set[_Deadline] = set()
        self._requested_at = 0.0
        self._loop = asyncio.get_running_loop()
        self.successor_stopping: asyncio.Future[float] = self._loop.create_future()
        """Resolves with the drain timeout of the process that has replaced this one, when that shuts down."""

        self._forward_signal: Callable[[int], None] | None = None
        self._context_variables = contextvars.copy_context()
        """The handling of a signal must not inherit the context of the request that it has interrupted."""

        _set_signal_handlers(self._on_signal)
        # The CLI blocks these signals at startup, until their handlers are installed.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, OTHER_SIGNALS)

    def close(self) -> None:
        """Ignore the signals from now on, because the shutdown is complete.

        A late signal would otherwise kill the process while the interpreter exits, and change the exit
        status.
        """
        if not self.is_replaced:
            _set_signal_handlers(signal.SIG_IGN)

    def fail(self, reason: str) -> None:
        """Start a graceful shutdown that ends with exit status 1, so that a supervisor such as systemd
        restarts the load balancer.
        """
        if not self.requested.is_set():
            self.reason = reason
            log.error("the load balancer must be restarted", code=LogCode.RESTART_REQUIRED, reason=reason)
            self._request()

    def force(self) -> None:
        """Cut the shutdown short, as a second signal does."""
        self._request()
        if not self.forced.is_set():
            self.forced.set()
            self.on_force.notify()
            self._reschedule_all()

    def mark_replaced(self, on_signal: Callable[[int], None]) -> None:
        """Start the shutdown of a process that a hot restart has replaced. The signals that it has not yet
        handled are meant for the new process, and go to `on_signal`, even after the event loop has closed.
        """
        self._forward_signal = on_signal
        self.is_replaced = True
        self._request()
        self.on_replaced.notify()

    def handle_signal(self, signum: int) -> None:
        """Handle a signal that this process has received."""
        if self._forward_signal is not None:
            self._forward_signal(signum)
        elif signum == signal.SIGHUP:
            self._handle_sighup()
        elif signum == signal.SIGUSR1:
            self._handle_sigusr1()
        elif signum == signal.SIGUSR2:
            self._handle_sigusr2()
        else:
            self._handle_stop_signal()

    def handle_relayed_signal(self, signum: int) -> None:
        """Handle a signal that the first process has received (see `app.hot_restart.relay`)."""
        if signum in SHUTDOWN_SIGNALS:
            self._handle_stop_signal(is_relayed=True)
        elif signum in OTHER_SIGNALS:
            signal.raise_signal(signum)

    async def run_unless_forced(self, awaitable: Awaitable[T]) -> T | None:
        """Await an operation and return its result. If a second shutdown signal forces the shutdown first,
        cancel the operation and return None.
        """
        return await self._run_with_deadline(awaitable, None)

    async def run_with_grace(self, awaitable: Awaitable[T], grace_period: float) -> T | None:
        """Await an operation, but cancel it if it outlasts the grace period after a shutdown signal, or if a
        second signal arrives.

        Args:
            grace_period: Seconds allowed after the first shutdown signal, or from now if that signal has
                already arrived.

        Returns:
            The operation's result, or None if it was cancelled.
        """
        return await self._run_with_deadline(awaitable, grace_period)

    async def _run_with_deadline(self, awaitable: Awaitable[T], grace_period: float | None) -> T | None:
        deadline = _Deadline(grace_period, self._loop.time())
        try:
            async with self._track_deadline(deadline):
                return await awaitable
        except TimeoutError:
            if not deadline.timeout.expired():
                raise
            return None

    @asynccontextmanager
    async def _track_deadline(self, deadline: _Deadline) -> AsyncIterator[None]:
        async with deadline.timeout:
            self._deadlines.add(deadline)
            try:
                self._reschedule(deadline)
                yield
            finally:
                self._deadlines.remove(deadline)

    def _reschedule(self, deadline: _Deadline) -> None:
        """Set an operation's timeout to the end of its grace period if shutdown was requested, or to now if
        shutdown was forced.
        """
        if deadline.timeout.expired():
            return
        if self.forced.is_set():
            deadline.timeout.reschedule(self._loop.time())
        elif self.requested.is_set() and deadline.grace_period is not None:
            deadline.timeout.reschedule(max(self._requested_at, deadline.started_at) + deadline.grace_period)

    def _on_signal(self, signum: int, _frame: object) -> None:
        if self._forward_signal is not None:
            self._forward_signal(signum)
        else:
            self._loop.call_soon_threadsafe(self.handle_signal, signum, context=self._context_variables)

    def _handle_sighup(self) -> None:
        if not self.on_reload.notify():
            reason = "there is no certificate to reload"
            log.warning("SIGHUP ignored", code=LogCode.SIGHUP_IGNORED, reason=reason)

    def _handle_sigusr1(self) -> None:
        if not self.on_reopen.notify():
            reason = "there is no access log file to reopen"
            log.warning("SIGUSR1 ignored", code=LogCode.SIGUSR1_IGNORED, reason=reason)

    def _handle_sigusr2(self) -> None:
        if not self.on_hot_restart.notify():
            reason = "the load balancer is starting or stopping"
            log.warning("SIGUSR2 ignored", code=LogCode.SIGUSR2_IGNORED, reason=reason)

    def _handle_stop_signal(self, *, is_relayed: bool = False) -> None:
        # One signal that is sent by process name arrives both directly and through the relay.
        self._stop_signals[is_relayed] += 1
        if self._stop_signals[is_relayed] > 1 or self.reason:
            self.force()
        else:
            self._request()

    def _request(self) -> None:
        if not self.requested.is_set():
            self._requested_at = self._loop.time()
            self.requested.set()
            self._reschedule_all()

    def _reschedule_all(self) -> None:
        for deadline in self._deadlines:
            self._reschedule(deadline)


def _set_signal_handlers(handler: Callable[[int, object], None] | signal.Handlers) -> None:
    """Set the handler of all signals that the load balancer handles.

    The event loop's own handlers cannot be replaced safely. Removing one drops a signal that has just
    arrived, and restores the default action. Blocking the signal meanwhile only sends it to another thread.
    """
    for signum in (*SHUTDOWN_SIGNALS, *OTHER_SIGNALS):
        signal.signal(signum, handler)
        signal.siginterrupt(signum, False)
