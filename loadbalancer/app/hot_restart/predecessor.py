"""The new process's side of a hot restart."""

import asyncio
import os
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress

from hypercorn.typing import ASGIFramework

from loadbalancer import __version__
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.app.hot_restart.inheritance import InheritedDescriptors
from loadbalancer.app.hot_restart.messages import (
    DrainUpdate,
    Prepared,
    Released,
    ReportOrCommitted,
    RequestReport,
    Serving,
    receive_message,
    send_changes,
)
from loadbalancer.app.hot_restart.open_requests import ReportedRequests
from loadbalancer.app.hot_restart.release_check import check_release
from loadbalancer.errors import BackendError
from loadbalancer.fleet.autoscaler import RequestDemand
from loadbalancer.net.listeners import listen_for_peers
from loadbalancer.platform.control.process_context import BalancerProcessContext
from loadbalancer.platform.standby.leader_server import LeaderServer
from loadbalancer.platform.standby.peer_server import PeerServer
from loadbalancer.routing.upstream import authority
from loadbalancer.util.clock_and_random import new_token
from loadbalancer.util.tasks import BackgroundTasks, run_with_helpers
from loadbalancer.util.waiting import wait_for_first
from loadbalancer.workers.messages import MAX_MESSAGE_BYTES, encode_message

CUT_OFF_SECONDS = 0.5
"""How long after a shutdown's drain timeout the old process may take to end its streams and to log that."""


class Predecessor:
    """The connection to the process that this one replaces. Create it with `connect_to_predecessor`."""

    def __init__(
        self,
        context: BalancerProcessContext,
        inheritance: InheritedDescriptors,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        self._context = context
        self._inheritance = inheritance
        self._reader = reader
        self._writer = writer
        # It must exist before the control plane sets the services, in order to send those.
        self._leader_server = LeaderServer(context.registry, is_leader=lambda: True, peer_label="old process")
        self._tasks = BackgroundTasks()

        self.requests = ReportedRequests()

        loop = asyncio.get_running_loop()
        self._committed: asyncio.Future[None] = loop.create_future()
        self._disconnected: asyncio.Future[None] = loop.create_future()
        self._shutdown_timeout: asyncio.Future[float] = loop.create_future()

    def get_demand(self, service: str) -> RequestDemand:
        """Return the load that the old process still sends to a service. It wakes one that is asleep."""
        return self._leader_server.get_demand(service)

    async def request_release(self) -> Released:
        """Ask the old process to close its control plane, and wait until it has. May raise `BackendError`."""
        settings = self._context.configuration.settings
        await check_release(self._inheritance.release, settings)

        prepared = Prepared(release=__version__, fleet=settings.fleet, backend=settings.effective_backend())
        self._writer.write(encode_message(prepared))
        if (released := await receive_message(self._reader, Released)) is None:
            raise _make_abandoned_error()
        self._context.is_handing_over = True

        self.requests.apply(released.report)
        self._tasks.start(self._receive_messages(), "previous process reports")
        return released

    async def commit(self, admin: ASGIFramework) -> None:
        """Tell the old process that this one serves, and wait for its consent. May raise `BackendError`.

        Args:
            admin: Handles the admin requests that the old process forwards.
        """
        key = new_token()
        server = PeerServer(key, lambda: admin)
        self._leader_server.register(server)
        async with AsyncExitStack() as stack:
            listener = stack.enter_context(listen_for_peers(in_container=False))
            await stack.enter_async_context(server.serve(listener, self._context.settings))
            self._writer.write(encode_message(Serving(address=authority(*listener.getsockname()), key=key)))
            await wait_for_first(self._committed, self._disconnected)
            if not self._committed.done():
                raise _make_abandoned_error()
            self._tasks.start(self._serve_until_exit(stack.pop_all()), "previous process")

        asyncio.get_running_loop().add_reader(self._inheritance.relay, self._read_signals)

    def stop_reading_signals(self) -> None:
        """Leave the relay's signals to the process that has replaced this one."""
        asyncio.get_running_loop().remove_reader(self._inheritance.relay)

    def announce_shutdown(self, timeout: float) -> None:
        """Make the old process close its WebSockets, and finish its requests within `timeout` seconds."""
        if not self._shutdown_timeout.done():
            self._shutdown_timeout.set_result(timeout)

    async def wait_until_gone(self) -> None:
        """Wait until the old process has finished its requests."""
        if self._committed.done():
            await self._tasks.join()

    async def close(self) -> None:
        """Disconnect, which makes the old process cut off its remaining requests."""
        await self._tasks.cancel()
        self.requests.close()

    async def _receive_messages(self) -> None:
        try:
            while (message := await receive_message(self._reader, ReportOrCommitted)) is not None:
                if isinstance(message.root, RequestReport):
                    self.requests.apply(message.root)
                else:
                    self._committed.set_result(None)
        finally:
            self._disconnected.set_result(None)

    def _build_update(self) -> DrainUpdate:
        update = self.requests.build_update()
        if self._shutdown_timeout.done():
            update.shutdown_timeout = self._shutdown_timeout.result()
        return update

    async def _wait_for_exit(self) -> None:
        await wait_for_first(self._disconnected, self._shutdown_timeout)
        if self._shutdown_timeout.done():
            await wait_for_first(
                self._disconnected, timeout=self._shutdown_timeout.result() + CUT_OFF_SECONDS
            )

    async def _serve_until_exit(self, server_stack: AsyncExitStack) -> None:
        try:
            await run_with_helpers(self._wait_for_exit(), send_changes(self._writer, self._build_update))
        finally:
            # End the old process's drain first, because closing the peer server waits for it to disconnect.
            with suppress(OSError):
                self._inheritance.channel.shutdown(socket.SHUT_WR)

            self.requests.close()
            self._writer.close()
            await server_stack.aclose()

    def _read_signals(self) -> None:
        try:
            signums = self._inheritance.relay.recv(1)
        except ConnectionError:
            signums = b""
        if not signums:  # Whoever has killed the first process meant the load balancer.
            os.kill(os.getpid(), signal.SIGKILL)
        self._context.shutdown.handle_relayed_signal(signums[0])


@asynccontextmanager
async def connect_to_predecessor(
    context: BalancerProcessContext, inheritance: InheritedDescriptors | None
) -> AsyncIterator[Predecessor | None]:
    """Yield the connection to the process that this one replaces, or None after a normal start."""
    if inheritance is None:
        yield None
        return
    # The original stays open, so that the old process sees a failure only after it has been reported.
    reader, writer = await asyncio.open_connection(sock=inheritance.channel.dup(), limit=MAX_MESSAGE_BYTES)
    predecessor = Predecessor(context, inheritance, reader, writer)
    with closing(writer):
        try:
            yield predecessor
        finally:
            await predecessor.close()


def _make_abandoned_error() -> BackendError:
    return BackendError(
        "the previous process has given up the hot restart", code=ErrorCode.HOT_RESTART_FAILED
    )
