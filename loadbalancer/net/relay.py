"""Relays TCP connections to the same port of another host, without looking at their bytes.

In a Compose project, the load balancer has the web service's address, so it must pass that service's other
ports on to a replica.

A deployment does not wait for a relayed connection. Such connections often last for days, and would prolong
each `stop-first` gap by the drain timeout. The replica gets its stop signal and its grace period, as under
Compose.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress

from loadbalancer.net.listeners import duplicate_listener
from loadbalancer.util.tasks import BackgroundTasks, run_with_helpers

RELAY_BYTES = 256 * 1024
CONNECT_TIMEOUT_SECONDS = 5.0

MAX_CONNECTIONS = 4096
"""The limit for each port, so that idle clients cannot take the file descriptors that HTTP needs."""

ListHosts = Callable[[], Awaitable[Sequence[str]]]
"""Returns the hosts that a new connection tries, in order. It may wait until there is one."""

_Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@asynccontextmanager
async def serve_relays(listeners: Iterable[socket.socket], list_hosts: ListHosts) -> AsyncIterator[None]:
    """Relay the connections of the listening sockets. The end of the block closes them all."""
    tasks = BackgroundTasks(OSError)
    try:
        with ExitStack() as stack:
            for listener in listeners:
                relay = _PortRelay(listener.getsockname()[1], list_hosts, tasks)
                server = await asyncio.start_server(
                    relay.accept, sock=duplicate_listener(listener), limit=RELAY_BYTES
                )
                stack.callback(server.close)
            yield
    finally:
        await tasks.cancel()


class _PortRelay:
    def __init__(self, port: int, list_hosts: ListHosts, tasks: BackgroundTasks) -> None:
        self._port = port
        self._list_hosts = list_hosts
        self._tasks = tasks
        self._connection_count = 0

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._connection_count >= MAX_CONNECTIONS:
            writer.transport.abort()
            return

        def release(_: object) -> None:
            self._connection_count -= 1
            writer.transport.abort()

        self._connection_count += 1
        task = self._tasks.start(self._relay(reader, writer), f"relay of port {self._port}")
        task.add_done_callback(release)

    async def _relay(self, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        _enable_keepalive(to_client)
        from_host, to_host = await self._connect()
        has_uploaded = asyncio.Event()

        async def upload() -> None:
            try:
                await copy_stream(from_client, to_host)
            except OSError:
                if to_client.is_closing():  # Otherwise the host has closed, and may have said why.
                    raise
            has_uploaded.set()

        async def download() -> None:
            await copy_stream(from_host, to_client)
            await has_uploaded.wait()

        try:
            _enable_keepalive(to_host)
            await run_with_helpers(download(), upload())
        finally:
            to_host.transport.abort()

    async def _connect(self) -> _Stream:
        for host in await self._list_hosts():
            with suppress(OSError):
                async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
                    return await asyncio.open_connection(host, self._port, limit=RELAY_BYTES)
        raise ConnectionRefusedError


def _enable_keepalive(writer: asyncio.StreamWriter) -> None:
    """Detect a peer that has vanished. An idle timeout would also end healthy connections."""
    if not writer.is_closing():
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


async def copy_stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy one direction of a connection, including its end."""
    writer.transport.set_write_buffer_limits(0)  # Nothing may be left in the buffer when it is aborted.
    while data := await reader.read(RELAY_BYTES):
        if writer.is_closing():
            raise ConnectionResetError
        writer.write(data)
        await writer.drain()
    if writer.can_write_eof() and not writer.is_closing():
        writer.write_eof()
    else:
        writer.close()
