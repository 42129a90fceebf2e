"""Worker supervisor: restarts workers that exit, and keeps every listening socket assigned to a worker.

The control plane receives the workers' request counts within `SYNC_INTERVAL_SECONDS`, and immediately when a
request fails. Despite this delay, it knows for certain when a removed replica has no requests left (see
`upstream_leases`).
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import structlog

from loadbalancer.log_codes import LogCode
from loadbalancer.tls.context import CertificateSelector
from loadbalancer.util.backoff import backoff_delay
from loadbalancer.util.tasks import SupervisedTask
from loadbalancer.workers.handle import EXIT_TIMEOUT_SECONDS, WorkerContext, WorkerHandle, WorkerState
from loadbalancer.workers.messages import SYNC_INTERVAL_SECONDS
from loadbalancer.workers.socket_assignment import assign_sockets

STABLE_AFTER_SECONDS = 10.0
"""A worker that exits sooner than this after starting counts as a failed start, which increases the restart
backoff.
"""

INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 0.1, 10.0
"""The initial and maximum delay before a worker is restarted. The delay doubles with each consecutive failed
start.
"""

log = structlog.get_logger("loadbalancer.workers")


class WorkerSupervisor:
    """Starts the worker processes, restarts those that exit, and sends them routing updates. Create it with
    `supervise_workers`.

    Args:
        listeners: At least one listening socket per worker. They stay open in this process, so that when a
            worker exits, another worker can accept the connections queued on its socket.
    """

    def __init__(self, context: WorkerContext, listeners: Sequence[socket.socket]) -> None:
        self._context = context
        self._listeners = listeners
        self._workers = [
            WorkerHandle(context, number, self._on_change)
            for number in range(1, context.settings.workers + 1)
        ]
        context.registry.on_change.append(self._send_services)
        self._ready = asyncio.Event()
        self._changed = asyncio.Event()
        self._stopping = asyncio.Event()
        self._tasks = [
            *(self._create_task(worker) for worker in self._workers),
            SupervisedTask(self._send_rotations, "rotations for the workers"),
        ]

    def start(self) -> None:
        """Start the workers and keep them running until `drain` or `stop` is called."""
        for task in self._tasks:
            task.start()

    async def wait_until_ready(self) -> None:
        """Wait until the first moment at which all workers are serving. After that moment, return
        immediately.
        """
        await self._ready.wait()

    async def wait_for_pause_ack(self) -> None:
        """Wait until every worker has confirmed that it applied each service's current pause state, or has
        exited.
        """
        while any(worker.is_pause_unacknowledged for worker in self._workers):
            self._changed.clear()
            await self._changed.wait()

    async def drain(self, timeout: float, *, is_replaced: bool = False) -> None:
        """Tell all workers to finish their in-flight requests and exit. Wait until all have exited or the
        timeout expires.

        Args:
            timeout: Maximum seconds for in-flight requests. Workers get another `EXIT_TIMEOUT_SECONDS` to
                exit.
            is_replaced: See `ProxyServer.drain`.
        """
        self._stopping.set()
        for worker in self._workers:
            worker.send_rotations()  # A pause may have just ended.
            worker.drain(timeout, is_replaced=is_replaced)
        await self._wait_for_exit(timeout + EXIT_TIMEOUT_SECONDS)

    async def stop(self) -> None:
        """Kill the remaining workers and wait for them to exit."""
        self._stopping.set()
        for worker in self._workers:
            worker.kill()
        await self._wait_for_exit(EXIT_TIMEOUT_SECONDS)
        for task in self._tasks:
            await task.stop()

    def renew(self, certificate: CertificateSelector) -> None:
        """Send the current TLS certificates and their private keys to all workers."""
        for worker in self._workers:
            worker.renew(certificate)

    def reopen(self) -> None:
        """Tell all workers to reopen their access log."""
        for worker in self._workers:
            worker.reopen()

    def _create_task(self, worker: WorkerHandle) -> SupervisedTask:
        return SupervisedTask(lambda: self._keep_running(worker), f"worker {worker.number}")

    async def _wait_for_exit(self, timeout: float) -> None:
        """Wait until all workers have exited or the timeout expires."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                for task in self._tasks:
                    await asyncio.shield(task.finished)

    async def _keep_running(self, worker: WorkerHandle) -> None:
        """Run a worker, and restart it whenever it exits until the supervisor stops. The restart delay grows
        with each consecutive failed start.
        """
        clock = asyncio.get_running_loop().time
        failed_starts = 0
        while not self._stopping.is_set():
            started_at = clock()
            try:
                reason = await worker.run(self._listeners)
            except OSError as error:
                reason = f"could not be started: {error}"
            if self._stopping.is_set():
                return
            log.error("worker lost", code=LogCode.WORKER_LOST, worker=worker.number, reason=reason)
            failed_starts = failed_starts + 1 if clock() - started_at < STABLE_AFTER_SECONDS else 0
            with suppress(TimeoutError):
                async with asyncio.timeout(
                    backoff_delay(INITIAL_BACKOFF_SECONDS, failed_starts, MAX_BACKOFF_SECONDS)
                ):
                    await self._stopping.wait()

    async def _send_rotations(self) -> None:
        registry = self._context.registry
        while not self._stopping.is_set() or any(
            worker.state is not WorkerState.EXITED for worker in self._workers
        ):
            for worker in self._workers:
                worker.send_rotations()
            await registry.next_snapshot(SYNC_INTERVAL_SECONDS)

    def _send_services(self) -> None:
        for worker in self._workers:
            worker.send_services()

    def _on_change(self) -> None:
        """Handle a change in any worker's state or pause confirmation: wake the waiting tasks, and reassign
        the listening sockets among the serving workers.
        """
        self._changed.set()
        serving = [worker.state is WorkerState.SERVING for worker in self._workers]
        if all(serving):
            self._ready.set()
        if not self._stopping.is_set():
            for worker, sockets in zip(
                self._workers, assign_sockets(serving, len(self._listeners)), strict=True
            ):
                worker.accept(sockets)


@asynccontextmanager
async def supervise_workers(
    context: WorkerContext, listeners: Sequence[socket.socket]
) -> AsyncIterator[WorkerSupervisor]:
    """Run the workers for the duration of a `with` block."""
    supervisor = WorkerSupervisor(context, listeners)
    async with AsyncExitStack() as stack:
        context.registry.pause_ack_waiters.append(supervisor.wait_for_pause_ack)
        stack.callback(context.registry.pause_ack_waiters.remove, supervisor.wait_for_pause_ack)
        if context.certificate is not None:
            context.certificate.on_renewal.append(supervisor.renew)
            stack.callback(context.certificate.on_renewal.remove, supervisor.renew)
        supervisor.start()
        stack.push_async_callback(supervisor.stop)
        yield supervisor
