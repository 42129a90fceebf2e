"""Internal ASGI server for the admin application and for requests from standbys.

Clients never connect to this server directly, so it uses Hypercorn unmodified.
"""

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress

from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.asyncio.tcp_server import TCPServer
from hypercorn.asyncio.worker_context import WorkerContext
from hypercorn.config import Config
from hypercorn.typing import ASGIFramework

from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.net.listeners import LISTEN_BACKLOG, duplicate_listener
from loadbalancer.util.tasks import BackgroundTasks, SupervisedTask

IDLE_TIMEOUT_SECONDS = 60.0
"""How long a connection may wait for a request. A burst of clients can delay the event loop beyond
Hypercorn's default of 5 s, which would close a connection whose request has arrived but has not been read.
"""


def create_internal_server(
    settings: ServiceOptions,
    app: ASGIFramework,
    listener: socket.socket,
    until_stopped: Callable[[], Awaitable[object]],
    name: str,
) -> SupervisedTask:
    """Create a task that serves an ASGI application with Hypercorn. The caller starts the task.

    The server restarts after a failure. During the restart, new connections wait in the listen backlog.

    Args:
        settings: Supplies the drain timeout.
        app: Handles the requests.
        listener: The listening socket, which is closed on shutdown.
        until_stopped: Returns when the server should stop accepting requests.
        name: The server's name in the log.
    """
    config = Config()
    config.include_server_header = config.include_date_header = False  # Responses already have a Date.
    # A bounded queue would block the connection forever if the application rejects the rest of a body. The
    # callers limit the body size instead.
    config.max_app_queue_size = 0
    config.keep_alive_timeout = IDLE_TIMEOUT_SECONDS
    config.errorlog = logging.getLogger("hypercorn.error")

    async def serve_once() -> None:
        context, connections = WorkerContext(None), BackgroundTasks()

        def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            loop = asyncio.get_running_loop()
            connection = TCPServer(ASGIWrapper(app), loop, config, context, {}, reader, writer)
            connections.start(connection.run(), "connection")

        server = await asyncio.start_server(
            on_connection, sock=duplicate_listener(listener), backlog=LISTEN_BACKLOG
        )
        try:
            await until_stopped()
            listener.close()
        finally:
            server.close()
            await context.terminated.set()
            with suppress(TimeoutError):
                async with asyncio.timeout(settings.drain_timeout):
                    await connections.join()
            await connections.cancel()

    return SupervisedTask(serve_once, name)
