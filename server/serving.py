"""Runs a replica's Quart app on Uvicorn until SIGTERM or SIGINT. `server.h2c` adds HTTP/2 without TLS."""

import asyncio
import gc
import signal
import socket
import sys
from collections.abc import Callable

import uvicorn
import uvloop
from quart import Quart

from server.h2c import H2cCapableProtocol

GRACE_PERIOD_SECONDS = 3
"""Time that in-flight requests get to finish after a stop signal."""
BACKLOG = 4096
KEEP_ALIVE_SECONDS = 75
"""The idle timeout. It is long so that the load balancer and peers rarely have to reconnect."""
GC_THRESHOLD = 50_000
"""The number of new objects that starts a garbage collection."""


def serve_app(
    app: Quart,
    host: str,
    port: int,
    *,
    on_listening: Callable[[], None] = lambda: None,
) -> None:
    """Serve `app` until SIGTERM or SIGINT, then give in-flight requests `GRACE_PERIOD_SECONDS` to finish.

    Args:
        on_listening: Called once the port accepts connections.
    """
    config = uvicorn.Config(
        app,
        host=host,
        port=port,
        http=H2cCapableProtocol,
        ws="none",
        lifespan="on",
        log_config=None,
        access_log=False,
        server_header=False,
        backlog=BACKLOG,
        timeout_keep_alive=KEEP_ALIVE_SECONDS,
        timeout_graceful_shutdown=GRACE_PERIOD_SECONDS,
    )

    # With thousands of requests in flight, Python's default threshold makes the collector scan their objects
    # again and again. The modules and the app are never freed, so it need not scan them at all.
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD)

    # Uvicorn handles these signals while it serves, and raises them again after its shutdown. With the
    # default handlers, a requested stop would look like a crash.
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, lambda *_: sys.exit(0))

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_NotifyingServer(config, on_listening).serve())


class _NotifyingServer(uvicorn.Server):
    """A Uvicorn server that calls a function once it listens."""

    def __init__(self, config: uvicorn.Config, on_listening: Callable[[], None]) -> None:
        super().__init__(config)
        self._on_listening = on_listening

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        if self.started:
            self._on_listening()
