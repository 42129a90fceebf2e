"""Lets proxy processes whose control plane was killed keep serving until the processes of a new control plane
are ready.

Each control plane holds a port lock, which is an abstract Unix socket (see
`net.listeners.acquire_port_lock`). The old proxy processes keep connecting to that socket. The new control
plane responds once its own processes are serving.
"""

import asyncio
import socket
from contextlib import suppress

RETRY_INTERVAL_SECONDS = 0.2
"""Interval between a proxy process's attempts to reach a new control plane after its own has died."""

HANDOFF_TIMEOUT_SECONDS = 60.0
"""How long a proxy process whose control plane has died waits for a new control plane before it shuts down.
"""


def get_socket_name(port_lock: socket.socket) -> str:
    """Return the name of the abstract Unix socket that serves as the lock on the listening port."""
    name: bytes = port_lock.getsockname()
    return name.decode()


async def start_handoff_server(port_lock: socket.socket) -> asyncio.Server:
    """Start a server on the port lock socket that sends one byte to each connection. The byte tells the
    previous control plane's proxy processes that the new proxy processes are serving.
    """

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            writer.write(b"!")
            await writer.drain()
        writer.close()

    return await asyncio.start_unix_server(respond, sock=port_lock)


def _connect(name: str) -> socket.socket:
    # uvloop cannot connect to abstract names, which it treats as paths. This connect does not block.
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        connection.setblocking(False)
        connection.connect(name)
    except OSError:
        connection.close()
        raise
    return connection


async def wait_for_successor(name: str) -> bool:
    """Wait for a new control plane to respond on the abstract Unix socket `name`. Return False if none
    responds within `HANDOFF_TIMEOUT_SECONDS`.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(HANDOFF_TIMEOUT_SECONDS):
            while True:
                with suppress(OSError):
                    reader, writer = await asyncio.open_unix_connection(sock=_connect(name))
                    try:
                        if await reader.read(1):
                            return True
                    finally:
                        writer.close()
                await asyncio.sleep(RETRY_INTERVAL_SECONDS)
    return False
