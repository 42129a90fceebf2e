"""Adds HTTP/2 without TLS (h2c) to Uvicorn, by passing such connections to Hypercorn.

Uvicorn serves a short request for half of Hypercorn's CPU time, but only over HTTP/1. A replica is not told
which protocol the load balancer will use, so the first bytes of each connection select the server.
"""

import asyncio
import re
from typing import Any, cast

import hypercorn.config
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.asyncio.tcp_server import TCPServer
from hypercorn.asyncio.worker_context import WorkerContext
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

_PREFACE = b"PRI * HTTP/2.0\r\n"
"""The first line from a client that knows that the server speaks HTTP/2 (RFC 9113, section 3.4)."""

_UPGRADE_HEADER = re.compile(rb"\r\nupgrade:", re.IGNORECASE)


def needs_hypercorn(first_bytes: bytes) -> bool:
    """Return whether a connection starts with HTTP/2, or asks to upgrade as `curl --http2` does."""
    head = first_bytes.partition(b"\r\n\r\n")[0]
    return first_bytes.startswith(_PREFACE) or _UPGRADE_HEADER.search(head) is not None


class H2cCapableProtocol(HttpToolsProtocol):
    """Uvicorn's protocol for one connection, which it gives up to Hypercorn if the client asks for h2c."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._first_bytes: bytes | None = b""
        """The bytes received so far, or None once they have selected a server."""
        self._hypercorn_context: WorkerContext | None = None

    def data_received(self, data: bytes | memoryview) -> None:
        if self._first_bytes is None:
            super().data_received(data)
            return

        # The preface may arrive in pieces, and its first byte is also that of POST and PUT.
        data = self._first_bytes + data
        if _PREFACE.startswith(data):
            self._first_bytes = data
            return

        self._first_bytes = None
        if needs_hypercorn(data):
            self._pass_to_hypercorn(data)
        else:
            super().data_received(data)

    def shutdown(self) -> None:
        """Close the connection once its requests have finished. Uvicorn calls this after a stop signal."""
        if self._hypercorn_context is None:
            super().shutdown()
            return

        task = self.loop.create_task(self._hypercorn_context.terminated.set(), name="h2c shutdown")
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    def _pass_to_hypercorn(self, first_bytes: bytes) -> None:
        # Hypercorn reads from a stream, so the transport gets the protocol that feeds one.
        reader = asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        self.transport.set_protocol(protocol)
        protocol.connection_made(self.transport)
        protocol.data_received(first_bytes)
        writer = asyncio.StreamWriter(self.transport, protocol, reader, self.loop)

        config = hypercorn.config.Config()
        config.include_server_header = False
        config.keep_alive_timeout = self.timeout_keep_alive
        self._hypercorn_context = WorkerContext(max_requests=None)
        connection = TCPServer(
            app=ASGIWrapper(cast(Any, self.app)),
            loop=self.loop,
            config=config,
            context=self._hypercorn_context,
            state=self.app_state,
            reader=reader,
            writer=writer,
        )

        # This object stays among Uvicorn's connections until Hypercorn is done. After a stop signal,
        # Uvicorn therefore calls `shutdown`, waits for the task, and cancels it when the grace period ends.
        task = self.loop.create_task(connection.run(), name="h2c connection")
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        task.add_done_callback(lambda _: self.connections.discard(self))
