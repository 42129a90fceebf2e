"""The old process's side of a hot restart.

The old process runs until the new one serves. `exec()` would keep the process ID, but leave nothing to fall
back on. A running deployment is awaited first, because the new process cannot adopt a release command.
"""

import asyncio
import contextvars
import io
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import IO

import structlog

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.app.hot_restart.control_switch import ControlSwitch
from loadbalancer.app.hot_restart.inheritance import (
    INHERITANCE_VARIABLE,
    describe_inheritance,
    get_inheritance,
)
from loadbalancer.app.hot_restart.messages import (
    Committed,
    DrainUpdate,
    MessageT,
    Prepared,
    Serving,
    receive_message,
    send_changes,
)
from loadbalancer.app.hot_restart.open_requests import ReportedRequests, RequestReporter
from loadbalancer.app.hot_restart.relay import forward_signal
from loadbalancer.errors import BackendError, ConflictError, LoadBalancerError, ShuttingDownError
from loadbalancer.net import fd_limit
from loadbalancer.platform.control.process_context import BalancerProcessContext
from loadbalancer.platform.standby.rotation_client import follow_rotations
from loadbalancer.util.lazy_imports import load_aiohttp
from loadbalancer.util.libc import create_memory_file
from loadbalancer.util.subscribers import Subscribers
from loadbalancer.util.tasks import BackgroundTasks, retry_attempts
from loadbalancer.util.waiting import wait_shielded
from loadbalancer.workers.handle import get_python_command
from loadbalancer.workers.messages import MAX_MESSAGE_BYTES, SYNC_INTERVAL_SECONDS, encode_message

DEFAULT_WAIT_SECONDS = 300.0
"""How long a hot restart waits for a deployment or another change to end."""

STEP_TIMEOUT_SECONDS = 90.0
"""How long the new process may take to load, and then again to serve."""

EXIT_TIMEOUT_SECONDS = 10.0
"""How long a new process that has failed may take to exit before it is killed."""

MAX_HANDOVER_SECONDS = STEP_TIMEOUT_SECONDS + 3 * EXIT_TIMEOUT_SECONDS
"""How long replica processes wait for a control plane. It matters only if both processes are killed."""

POLL_INTERVAL_SECONDS = 0.05
MAX_REPORT_BYTES = 2000

log = structlog.get_logger(__name__)


class HotRestartError(LoadBalancerError):
    """A hot restart has failed, and the old process keeps serving."""

    code = ErrorCode.HOT_RESTART_FAILED
    status = 409


@dataclass(frozen=True, slots=True)
class HotRestartResult:
    """The process that serves now, and the version of its program."""

    pid: int
    release: str


@dataclass(frozen=True, slots=True)
class _Successor:
    """The new process.

    Args:
        report: Its error output until it has a log, and the reason for a failed start.
    """

    process: "subprocess.Popen[bytes]"
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    report: IO[bytes]

    async def stop(self) -> None:
        """Make sure that the process is gone, so that it changes no more replicas."""
        self.writer.close()
        self.process.terminate()
        try:
            await asyncio.to_thread(self.process.wait, EXIT_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            self.process.kill()
            await asyncio.to_thread(self.process.wait)

    async def explain_exit(self) -> str:
        with suppress(subprocess.TimeoutExpired):
            await asyncio.to_thread(self.process.wait, EXIT_TIMEOUT_SECONDS)
        self.report.seek(max(0, self.report.seek(0, io.SEEK_END) - MAX_REPORT_BYTES))
        lines = self.report.read().decode(errors="replace").strip().splitlines()
        return lines[-1].removeprefix("loadbalancer serve: ") if lines else f"status {self.process.poll()}"


class HotRestarter:
    """Replaces this process with the installed program. Call `close` at the end.

    Args:
        sockets: The listening sockets that the new process inherits.
    """

    def __init__(
        self, context: BalancerProcessContext, switch: ControlSwitch, sockets: Sequence[socket.socket]
    ) -> None:
        self._context = context
        self._switch = switch
        self._sockets = sockets

        self.on_start: Subscribers[[]] = Subscribers()
        """Notified before the new process starts."""
        self.is_ready = False
        """Whether this process serves, and has completed any hot restart that has started it."""
        self.relay: socket.socket | None = None
        """If this is the first process and it has been replaced, the connection with which it becomes the
        relay.
        """

        self._attempts = BackgroundTasks(LoadBalancerError)
        self._attempt: asyncio.Task[HotRestartResult] | None = None
        self._tasks = BackgroundTasks()
        self._context_variables = contextvars.copy_context()
        """A control plane that an attempt reopens must not inherit the context of an admin request."""

    @property
    def is_replaced(self) -> bool:
        """Whether a new process has taken over."""
        return self._context.shutdown.is_replaced

    async def restart(self, wait: float = DEFAULT_WAIT_SECONDS) -> HotRestartResult:
        """Carry out a hot restart. It continues if the caller is cancelled.

        Args:
            wait: Seconds to wait for a deployment or another change to end.

        Raises:
            ConflictError: Another hot restart is in progress.
            ShuttingDownError: The load balancer is shutting down.
            HotRestartError: The new program has not taken over.
        """
        return await wait_shielded(self._start_attempt(wait))

    def handle_signal(self) -> None:
        """Start a hot restart in the background. Its outcome is logged."""
        try:
            self._start_attempt(DEFAULT_WAIT_SECONDS)
        except LoadBalancerError as error:
            log.warning("SIGUSR2 ignored", code=LogCode.SIGUSR2_IGNORED, reason=str(error))

    async def wait_until_settled(self) -> None:
        """Wait for the attempt in progress, if any. A shutdown makes it fail soon."""
        await self._attempts.join()

    async def close(self) -> None:
        """Stop following the new process, which tells it that this one has no more requests."""
        await self._attempts.cancel()
        await self._tasks.cancel()

    def _start_attempt(self, wait: float) -> "asyncio.Task[HotRestartResult]":
        if self.is_replaced or not self.is_ready or (self._attempt and not self._attempt.done()):
            raise ConflictError(
                "another hot restart or the start is in progress; wait until it has ended",
                code=ErrorCode.HOT_RESTART_IN_PROGRESS,
            )
        self._check_not_stopping()
        self._attempt = self._context_variables.run(
            self._attempts.start, self._run_and_log(wait), "hot restart"
        )
        return self._attempt

    async def _run_and_log(self, wait: float) -> HotRestartResult:
        log.info("hot restart started", code=LogCode.HOT_RESTART_STARTED)
        try:
            result = await self._run(asyncio.get_running_loop().time() + wait)
        except LoadBalancerError as error:
            log.error("hot restart failed", code=LogCode.HOT_RESTART_FAILED, reason=str(error))
            if isinstance(error, ShuttingDownError):
                raise
            raise HotRestartError(f"the old program keeps serving, because {error}") from None
        log.info("hot restart done", code=LogCode.HOT_RESTART_DONE, pid=result.pid, release=result.release)
        return result

    async def _run(self, deadline: float) -> HotRestartResult:
        if sys.platform != "linux":
            raise HotRestartError("a hot restart needs Linux")

        # This process follows the new one with aiohttp, which the upgrade may have replaced or removed.
        try:
            await load_aiohttp()
        except Exception as error:
            raise HotRestartError(
                f"it cannot load the installed aiohttp ({error}); restart it normally this once"
            ) from None
        await self._wait_until_idle(deadline)

        with ExitStack() as stack:
            missed_signals = stack.enter_context(self._record_signals())
            try:
                relay, relay_end = self._open_relay(stack)
                successor = await self._spawn(relay_end, stack)
            except OSError as error:
                raise HotRestartError(f"the new program cannot be run: {error}") from None

            try:
                prepared = await self._receive(successor, Prepared)
                self._check_same_fleet(prepared)
                await self._wait_until_idle(deadline)
                await self._switch.release()
                self._send_released(successor)
                serving = await self._receive(successor, Serving)
            except BaseException:
                await successor.stop()
                await self._take_back()
                raise

            self._commit(successor, serving, relay.dup() if relay else None)
            for signum in missed_signals:
                successor.process.send_signal(signum)

        return HotRestartResult(successor.process.pid, prepared.release)

    def _send_released(self, successor: _Successor) -> None:
        reporter = self._switch.reporter
        released = self._switch.released.model_copy(update={"report": reporter.build_report()})
        successor.writer.write(encode_message(released))
        self._tasks.start(send_changes(successor.writer, reporter.build_report), "request reports")

    async def _wait_until_idle(self, deadline: float) -> None:
        logged = ""
        while obstacle := self._switch.find_obstacle():
            self._check_not_stopping()
            if asyncio.get_running_loop().time() >= deadline:
                raise HotRestartError(f"{obstacle}; try again later")
            if obstacle != logged:
                log.info("hot restart waits", code=LogCode.HOT_RESTART_WAITING, reason=obstacle)
                logged = obstacle
            await asyncio.sleep(POLL_INTERVAL_SECONDS)

    @contextmanager
    def _record_signals(self) -> Iterator[set[signal.Signals]]:
        """Collect SIGHUP and SIGUSR1, because the new process may have opened its files before they came."""
        shutdown, signums = self._context.shutdown, set[signal.Signals]()
        with (
            shutdown.on_reload.subscribe(partial(signums.add, signal.SIGHUP)),
            shutdown.on_reopen.subscribe(partial(signums.add, signal.SIGUSR1)),
        ):
            yield signums

    def _open_relay(self, stack: ExitStack) -> tuple[socket.socket | None, socket.socket]:
        """Return the relay's end of its connection if this is the first process, and the other end."""
        if (inheritance := get_inheritance()) is not None:
            return None, inheritance.relay
        relay, relay_end = socket.socketpair()
        return stack.enter_context(relay), stack.enter_context(relay_end)

    async def _spawn(self, relay_end: socket.socket, stack: ExitStack) -> _Successor:
        self.on_start.notify()
        report = stack.enter_context(os.fdopen(create_memory_file("hot restart"), "r+b", buffering=0))

        with ExitStack() as own:
            channel, channel_end = socket.socketpair()
            own.enter_context(channel)
            own.enter_context(channel_end)
            stderr = os.dup(sys.stderr.fileno())
            own.callback(os.close, stderr)

            sockets = [listener.fileno() for listener in self._sockets]
            inheritance = describe_inheritance(channel_end.fileno(), relay_end.fileno(), sockets, stderr)
            reader, writer = await asyncio.open_connection(sock=channel.dup(), limit=MAX_MESSAGE_BYTES)

            try:
                process = subprocess.Popen(  # noqa: ASYNC220
                    [*get_python_command(), "-m", "loadbalancer", *sys.argv[1:]],
                    env={**os.environ, INHERITANCE_VARIABLE: inheritance},
                    stdin=subprocess.DEVNULL,
                    stderr=report,
                    pass_fds=[channel_end.fileno(), relay_end.fileno(), stderr, *sockets],
                    start_new_session=True,  # The relay passes Ctrl-C on.
                )
            except OSError:
                writer.close()
                raise

        fd_limit.restore_fd_limit(process.pid)  # It passes the limit that it starts with on to new replicas.
        return _Successor(process, reader, writer, report)

    async def _receive(self, successor: _Successor, kind: type[MessageT]) -> MessageT:
        try:
            async with asyncio.timeout(STEP_TIMEOUT_SECONDS):
                message = await self._context.shutdown.run_with_grace(
                    receive_message(successor.reader, kind), 0
                )
        except TimeoutError:
            raise HotRestartError(
                f"the new program did not start within {STEP_TIMEOUT_SECONDS:g} s"
            ) from None
        except ValueError:
            raise HotRestartError("the new program sent a message that this one cannot read") from None

        self._check_not_stopping()
        if message is None:
            raise HotRestartError(f"the new program failed: {await successor.explain_exit()}")
        return message

    def _check_not_stopping(self) -> None:
        if self._context.shutdown.requested.is_set():
            raise ShuttingDownError("the load balancer is shutting down")

    def _check_same_fleet(self, prepared: Prepared) -> None:
        settings = self._context.configuration.settings
        if (prepared.fleet, prepared.backend) != (settings.fleet, settings.effective_backend()):
            raise HotRestartError("another fleet or backend has other replicas, and needs a full restart")

    async def _take_back(self) -> None:
        """Open a control plane again if it was released. If that fails, keep trying in the background."""
        if self._switch.session is not None:
            return
        self._context.has_started = True  # The saved state counts, as after a failover.
        if not await self._try_to_open():
            self._tasks.start(self._keep_trying_to_open(), "control plane restart")

    async def _try_to_open(self) -> bool:
        requests = ReportedRequests()
        requests.apply(self._switch.reporter.build_report())
        self._tasks.start(_report_locally(self._switch.reporter, requests), "request reports")

        try:
            with requests.observe_adoption(self._context):
                await self._switch.open(self._switch.released)
        except BackendError as error:
            requests.close()
            log.error("cannot manage the replicas", code=LogCode.SERVICE_START_FAILED, reason=str(error))
            return False
        await self._switch.confirm()
        return True

    async def _keep_trying_to_open(self) -> None:
        self.is_ready = False
        async for _ in retry_attempts(self._context.shutdown.requested):
            if await self._try_to_open():
                self.is_ready = True
                return

    def _commit(self, successor: _Successor, serving: Serving, relay: socket.socket | None) -> None:
        successor.writer.write(encode_message(Committed()))
        self.relay = relay
        on_signal: Callable[[int], None] = partial(forward_signal, relay) if relay else lambda _: None
        self._context.shutdown.mark_replaced(on_signal)
        self._switch.forward_to(serving)
        self._tasks.start(
            follow_rotations(serving, self._context.registry, self._context.settings), "rotation follower"
        )
        self._tasks.start(self._watch(successor), "new process")

    async def _watch(self, successor: _Successor) -> None:
        """Follow the new process's updates for as long as it runs."""
        shutdown = self._context.shutdown
        try:
            while (update := await receive_message(successor.reader, DrainUpdate)) is not None:
                self._switch.reporter.follow(update)
                if update.shutdown_timeout is not None and not shutdown.successor_stopping.done():
                    shutdown.successor_stopping.set_result(update.shutdown_timeout)

            # The new process has exited, so a service manager now waits for this one.
            shutdown.force()
        finally:
            successor.writer.close()


async def _report_locally(reporter: RequestReporter, requests: ReportedRequests) -> None:
    """Tell the control plane that follows a failed hot restart about the requests of the previous one."""
    try:
        while not requests.is_finished:
            requests.apply(reporter.build_report())
            reporter.follow(requests.build_update())
            await asyncio.sleep(SYNC_INTERVAL_SECONDS)
    finally:
        requests.close()
