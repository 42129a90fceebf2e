"""Runs the client-facing proxy servers, in this process or in proxy processes, until shutdown.

`--lane` selects one of two HTTP implementations, which differ only in how they handle client connections.
Both forward admin requests to the admin application on a private Unix socket. With `--admin-listen`, the
client port does not forward admin requests; a separate proxy server in this process does.
"""

import asyncio
import socket
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path

import structlog
from hypercorn.typing import ASGIFramework

from loadbalancer.admin.server import create_internal_server
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.settings import Settings
from loadbalancer.net.listeners import LISTEN_BACKLOG, duplicate_listener
from loadbalancer.net.udp import UdpPort
from loadbalancer.proxy.downstream.asgi.connection import HypercornConnection
from loadbalancer.proxy.downstream.http1 import Http1DownstreamConnection
from loadbalancer.proxy.server import ProxyServer
from loadbalancer.proxy.services.accounting import RequestAccounting
from loadbalancer.proxy.services.registry import ServiceRegistry
from loadbalancer.proxy.services.request_recorder import RequestRecorder
from loadbalancer.proxy.services.router import Router
from loadbalancer.proxy.tls.context import CertificateSelector
from loadbalancer.util.clock_and_random import new_token
from loadbalancer.util.shutdown import ShutdownController
from loadbalancer.util.tasks import SupervisedTask
from loadbalancer.util.waiting import wait_for_first
from loadbalancer.workers.handle import ProxyProcessContext
from loadbalancer.workers.handoff import get_socket_name, start_handoff_server
from loadbalancer.workers.http3_listener import serve_http3
from loadbalancer.workers.supervisor import ProxyProcessSupervisor, supervise_proxy_processes

FORCE_CLOSE_SECONDS = 1.0
"""How long connections to the admin application may take to close after the drain timeout has expired."""

FAILED_START_DRAIN_SECONDS = 5.0
"""How long a process that fails after it has accepted connections may take to finish them. In a hot restart,
admin requests wait meanwhile, and the old process may kill this one after `restarter.EXIT_TIMEOUT_SECONDS`.
"""

log = structlog.get_logger(__name__)


@dataclass(frozen=True)
class Frontend:
    """Runs the servers that accept client connections and admin API requests.

    Args:
        settings: Supplies the HTTP implementation and the timeouts.
        registry: The services to route to.
        recorder: Writes the access log and traces, or None if both are disabled.
        admin: The admin API's ASGI application.
        on_stopping: Stops the workers and jobs at shutdown. The ports serve until it returns.
        on_serving: Called once the client port accepts connections.
        certificate: Selects the TLS certificate, or None for plain HTTP.
    """

    settings: Settings
    registry: ServiceRegistry
    recorder: RequestRecorder | None
    admin: ASGIFramework
    on_stopping: Callable[[], Awaitable[None]]
    on_serving: Callable[[], Awaitable[None]]
    certificate: CertificateSelector | None = None
    _closing: asyncio.Event = field(default_factory=asyncio.Event, init=False)
    """Set when the ports stop accepting connections."""
    _has_failed: asyncio.Event = field(default_factory=asyncio.Event, init=False)
    """Set if they do so because `on_serving` has failed."""

    async def serve(
        self,
        listeners: Sequence[socket.socket],
        port_lock: socket.socket | None,
        shutdown: ShutdownController,
        admin_listener: socket.socket | None = None,
        udp: UdpPort | None = None,
    ) -> None:
        """Serve until shutdown is requested, then drain in-flight requests within the drain timeout.

        Args:
            listeners: The listening sockets. See `ListeningPort`.
            port_lock: The lock on the port, or None without proxy processes.
            shutdown: Signals graceful and forced shutdown.
            admin_listener: The `--admin-listen` socket, or None to serve the admin API on the client port.
            udp: The HTTP/3 port, or None if HTTP/3 is disabled or each proxy process opens its own.
        """
        async with (
            self._serve_admin_socket(shutdown) as admin,
            self._serve_admin_listener(admin_listener, admin, shutdown),
        ):
            if port_lock is None:
                await self._serve_in_process(listeners, udp, admin, shutdown)
            else:
                await self._serve_with_proxy_processes(listeners, port_lock, admin, shutdown)

    @asynccontextmanager
    async def _serve_admin_listener(
        self, listener: socket.socket | None, admin: str, shutdown: ShutdownController
    ) -> AsyncIterator[None]:
        """Serve the admin API on the `--admin-listen` socket, if there is one. The proxy server on this
        socket routes to no services, and the limits configured for the client port do not apply to it.
        """
        if listener is None:
            yield
            return
        settings = Settings.model_construct(trusted_proxies=self.settings.trusted_proxies)
        async with ProxyServer(Router(()), settings, self._create_accounting(), admin) as server:

            async def drain() -> None:
                # Close together with the client port, so that health checks stop reporting success.
                await self._closing.wait()
                await self._drain(server, shutdown)

            await server.listen(listener)
            draining = server.spawn(drain(), "admin listener drain", server.log_internal_error)
            try:
                yield
            finally:
                if self._closing.is_set():
                    await asyncio.wait({draining})

    async def _serve_in_process(
        self,
        listeners: Sequence[socket.socket],
        udp: UdpPort | None,
        admin: str,
        shutdown: ShutdownController,
    ) -> None:
        async with ProxyServer(
            self._build_router(), self.settings, self._create_accounting(), admin
        ) as server:
            self.registry.on_change.append(lambda: server.set_router(self._build_router()))
            connection = HypercornConnection if self.settings.lane == "asgi" else Http1DownstreamConnection
            tls = self.certificate.context if self.certificate else None
            for listener in listeners:
                await server.listen(listener, tls, connection)
            with self._serve_http3(server, udp):
                await self._wait_until_closing(server, shutdown)
                await self._drain(server, shutdown)

    def _serve_http3(self, server: ProxyServer, udp: UdpPort | None) -> AbstractContextManager[None]:
        if udp is None or self.certificate is None:
            return nullcontext()
        return serve_http3(server, udp, self.certificate, new_token(), self.settings)

    async def _serve_with_proxy_processes(
        self,
        listeners: Sequence[socket.socket],
        port_lock: socket.socket,
        admin: str,
        shutdown: ShutdownController,
    ) -> None:
        # If the replicas exit with the control plane, its proxy processes must exit too, without a handoff.
        are_replicas_kept = (
            self.settings.effective_backend() != "process" or self.settings.keeps_processes_on_crash
        )
        handoff_socket = get_socket_name(port_lock) if are_replicas_kept else ""
        context = ProxyProcessContext(self.registry, self.settings, admin, handoff_socket, self.certificate)

        async with supervise_proxy_processes(context, listeners) as supervisor, AsyncExitStack() as stack:
            if self.recorder is not None:
                stack.enter_context(shutdown.on_reopen.subscribe(supervisor.reopen))

            announcing = SupervisedTask(
                lambda: _announce_ready(supervisor, port_lock, self.settings.workers),
                "readiness notification",
            )
            announcing.start()
            try:
                await shutdown.run_with_grace(supervisor.wait_until_ready(), 0)
                await self._wait_until_closing(supervisor, shutdown)
            finally:
                await announcing.stop()

            for listener in listeners:
                listener.close()  # The proxy processes close their own copies when they drain.
            await self._drain(supervisor, shutdown)

    @asynccontextmanager
    async def _serve_admin_socket(self, shutdown: ShutdownController) -> AsyncIterator[str]:
        """Serve the admin application on a Unix socket, and yield the path of the socket."""
        with tempfile.TemporaryDirectory(prefix="loadbalancer-") as folder:
            path = str(Path(folder) / "admin")
            listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            with listener:
                listener.bind(path)
                listener.listen(LISTEN_BACKLOG)  # Requests may arrive before the server is ready.

                drained = asyncio.Event()
                server = create_internal_server(
                    self.settings, self.admin, listener, drained.wait, "admin server"
                )
                server.start()

                try:
                    yield path
                finally:
                    drained.set()
                    await self._stop_server(server, shutdown)

    def _build_router(self) -> Router:
        return self.registry.build_router(self.recorder)

    def _create_accounting(self) -> RequestAccounting:
        """Create the object that records metrics and log entries for requests that match no service."""
        return RequestAccounting(self.registry.metrics, self.recorder)

    async def _wait_until_closing(
        self, server: ProxyServer | ProxyProcessSupervisor, shutdown: ShutdownController
    ) -> None:
        try:
            if not shutdown.requested.is_set():
                await self.on_serving()
        except Exception:
            # A hot restart that fails here has already taken some connections from the old process's sockets.
            self._has_failed.set()
            self._closing.set()
            await self._drain(server, shutdown)
            raise

        await shutdown.requested.wait()
        if not shutdown.is_replaced:
            log.info("stopping", code=LogCode.STOPPING)
            await self.on_stopping()
        self._closing.set()

    async def _drain(
        self, server: ProxyServer | ProxyProcessSupervisor, shutdown: ShutdownController
    ) -> None:
        if self._has_failed.is_set():
            await shutdown.run_unless_forced(server.drain(FAILED_START_DRAIN_SECONDS, is_replaced=True))
        elif shutdown.is_replaced:
            await shutdown.run_unless_forced(self._drain_beside_successor(server, shutdown))
        else:
            await shutdown.run_unless_forced(server.drain(self.settings.drain_timeout))

    async def _drain_beside_successor(
        self, server: ProxyServer | ProxyProcessSupervisor, shutdown: ShutdownController
    ) -> None:
        # A hot restart can wait for the slowest service. In a shutdown, that would prolong the outage.
        timeouts = [each.service.settings.drain_timeout for each in self.registry.services.values()]
        timeout = max([self.settings.drain_timeout, *timeouts])

        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout
        if await wait_for_first(shutdown.successor_stopping, work=server.drain(timeout, is_replaced=True)):
            return

        remaining = max(0.0, deadline - clock())
        await server.drain(min(remaining, shutdown.successor_stopping.result()))

    async def _stop_server(self, server: SupervisedTask, shutdown: ShutdownController) -> None:
        """Give an internal server the drain timeout plus `FORCE_CLOSE_SECONDS` to finish its requests, and
        then stop it.
        """
        try:
            await shutdown.run_with_grace(
                asyncio.shield(server.finished), self.settings.drain_timeout + FORCE_CLOSE_SECONDS
            )
        finally:
            # A client that does not read its response would block this; it is cut off when the loop closes.
            await server.stop(FORCE_CLOSE_SECONDS)


async def _announce_ready(supervisor: ProxyProcessSupervisor, port_lock: socket.socket, count: int) -> None:
    """Wait until all proxy processes are ready, and then run the handoff server. This server tells proxy
    processes left over from the previous load balancer process that they may exit.
    """
    await supervisor.wait_until_ready()
    log.info("proxy processes ready", code=LogCode.WORKERS_READY, workers=count)
    async with await start_handoff_server(duplicate_listener(port_lock)) as server:
        await server.serve_forever()
