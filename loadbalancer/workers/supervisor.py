"""Restarts proxy processes that exit, and keeps every listening socket assigned to one that serves.

The control plane receives the proxy processes' request counts within `SYNC_INTERVAL_SECONDS`, and immediately
when a request fails. Despite this delay, it knows for certain when a removed replica has no requests left
(see `upstream_leases`).
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.proxy.tls.context import CertificateSelector
from loadbalancer.util.backoff import backoff_delay
from loadbalancer.util.tasks import SupervisedTask
from loadbalancer.workers.handle import (
    EXIT_TIMEOUT_SECONDS,
    ProxyProcessContext,
    ProxyProcessHandle,
    ProxyProcessState,
)
from loadbalancer.workers.messages import SYNC_INTERVAL_SECONDS
from loadbalancer.workers.socket_assignment import assign_sockets

STABLE_AFTER_SECONDS = 10.0
"""A proxy process that exits sooner than this after starting counts as a failed start, which increases the
restart backoff.
"""

INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 0.1, 10.0
"""The initial and maximum delay before a proxy process is restarted. The delay doubles with each consecutive
failed start.
"""

log = structlog.get_logger(__name__)


class ProxyProcessSupervisor:
    """Starts the proxy processes, restarts those that exit, and sends them routing updates. Create it with
    `supervise_proxy_processes`.

    Args:
        listeners: At least one listening socket per proxy process. They stay open in this process, so that
            when a proxy process exits, another process can accept the connections queued on its socket.
    """

    def __init__(self, context: ProxyProcessContext, listeners: Sequence[socket.socket]) -> None:
        self._context = context
        self._listeners = listeners
        self._handles = [
            ProxyProcessHandle(context, number, self._on_change)
            for number in range(1, context.settings.workers + 1)
        ]
        self._ready = asyncio.Event()
        self._changed = asyncio.Event()
        self._stopping = asyncio.Event()
        self._tasks = [
            *(self._create_task(handle) for handle in self._handles),
            SupervisedTask(self._send_rotations, "rotation publisher"),
        ]

    def start(self) -> None:
        """Start the proxy processes and keep them running until `drain` or `stop` is called."""
        self._context.registry.on_change.append(self._send_services)
        for task in self._tasks:
            task.start()

    async def wait_until_ready(self) -> None:
        """Wait until the first moment at which all proxy processes are serving. After that moment, return
        immediately.
        """
        await self._ready.wait()

    async def wait_for_pause_ack(self) -> None:
        """Wait until every proxy process has confirmed that it applied each service's current pause state, or
        has exited.
        """
        while any(handle.is_pause_unacknowledged for handle in self._handles):
            self._changed.clear()
            await self._changed.wait()

    async def drain(self, timeout: float, *, is_replaced: bool = False) -> None:
        """Tell all proxy processes to finish their in-flight requests and exit. Wait until all have exited or
        the timeout expires.

        Args:
            timeout: Maximum seconds for in-flight requests. Proxy processes get another
                `EXIT_TIMEOUT_SECONDS` to exit.
            is_replaced: See `ProxyServer.drain`.
        """
        self._stopping.set()
        for handle in self._handles:
            handle.send_rotations()  # A pause may have just ended.
            handle.drain(timeout, is_replaced=is_replaced)
        await self._wait_for_exit(timeout + EXIT_TIMEOUT_SECONDS)

    async def stop(self) -> None:
        """Kill the remaining proxy processes and wait for them to exit."""
        self._stopping.set()
        for handle in self._handles:
            handle.kill()
        await self._wait_for_exit(EXIT_TIMEOUT_SECONDS)
        for task in self._tasks:
            await task.stop()

    def renew(self, certificate: CertificateSelector) -> None:
        """Send the current TLS certificates and their private keys to all proxy processes."""
        for handle in self._handles:
            handle.renew(certificate)

    def reopen(self) -> None:
        """Tell all proxy processes to reopen their access log."""
        for handle in self._handles:
            handle.reopen()

    def _create_task(self, handle: ProxyProcessHandle) -> SupervisedTask:
        return SupervisedTask(lambda: self._keep_running(handle), f"proxy process {handle.number}")

    async def _wait_for_exit(self, timeout: float) -> None:
        """Wait until all proxy processes have exited or the timeout expires."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                for task in self._tasks:
                    await asyncio.shield(task.finished)

    async def _keep_running(self, handle: ProxyProcessHandle) -> None:
        """Run a proxy process, and restart it whenever it exits until the supervisor stops. The restart delay
        grows with each consecutive failed start.
        """
        clock = asyncio.get_running_loop().time
        failed_starts = 0
        while not self._stopping.is_set():
            started_at = clock()
            try:
                reason = await handle.run(self._listeners)
            except OSError as error:
                reason = f"could not be started: {error}"
            if self._stopping.is_set():
                return
            log.error("proxy process lost", code=LogCode.WORKER_LOST, worker=handle.number, reason=reason)
            failed_starts = failed_starts + 1 if clock() - started_at < STABLE_AFTER_SECONDS else 0
            with suppress(TimeoutError):
                async with asyncio.timeout(
                    backoff_delay(INITIAL_BACKOFF_SECONDS, failed_starts, MAX_BACKOFF_SECONDS)
                ):
                    await self._stopping.wait()

    async def _send_rotations(self) -> None:
        registry = self._context.registry
        while not self._stopping.is_set() or any(
            handle.state is not ProxyProcessState.EXITED for handle in self._handles
        ):
            for handle in self._handles:
                handle.send_rotations()
            await registry.next_snapshot(SYNC_INTERVAL_SECONDS)

    def _send_services(self) -> None:
        for handle in self._handles:
            handle.send_services()

    def _on_change(self) -> None:
        """Handle a change in any proxy process's state or pause confirmation: wake the waiting tasks, and
        reassign the listening sockets among the serving processes.
        """
        self._changed.set()
        serving = [handle.state is ProxyProcessState.SERVING for handle in self._handles]
        if all(serving):
            self._ready.set()
        if not self._stopping.is_set():
            for handle, sockets in zip(
                self._handles, assign_sockets(serving, len(self._listeners)), strict=True
            ):
                handle.accept(sockets)


@asynccontextmanager
async def supervise_proxy_processes(
    context: ProxyProcessContext, listeners: Sequence[socket.socket]
) -> AsyncIterator[ProxyProcessSupervisor]:
    """Run the proxy processes for the duration of a `with` block."""
    supervisor = ProxyProcessSupervisor(context, listeners)
    async with AsyncExitStack() as stack:
        context.registry.pause_ack_waiters.append(supervisor.wait_for_pause_ack)
        stack.callback(context.registry.pause_ack_waiters.remove, supervisor.wait_for_pause_ack)
        if context.certificate is not None:
            context.certificate.on_renewal.append(supervisor.renew)
            stack.callback(context.certificate.on_renewal.remove, supervisor.renew)
        supervisor.start()
        stack.push_async_callback(supervisor.stop)
        yield supervisor
