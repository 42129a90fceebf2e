"""Runs a replica's ASGI app until SIGTERM or SIGINT.

Hypercorn serves the apps that need HTTP/2 without TLS. The stateful services run on Uvicorn, which parses
with llhttp, because Hypercorn's overhead would dominate their short requests.
"""

import asyncio
import signal
import sys

import hypercorn.asyncio
import uvloop
from hypercorn.config import Config
from quart import Quart

GRACE_PERIOD_SECONDS = 3
"""Time that in-flight requests get to finish after a stop signal."""
BACKLOG = 4096
KEEP_ALIVE_SECONDS = 75
"""Uvicorn's idle timeout. It is long so that the load balancer and peers rarely have to reconnect."""


def serve_app(app: Quart, host: str, port: int, *, use_uvicorn: bool) -> None:
    """Serve `app` until SIGTERM or SIGINT, then give in-flight requests `GRACE_PERIOD_SECONDS` to finish."""
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run((_serve_with_uvicorn if use_uvicorn else _serve_with_hypercorn)(app, host, port))


def _install_stop_signal() -> asyncio.Event:
    """Return an event that is set on SIGTERM or SIGINT."""
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for signum in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signum, stop.set)
    return stop


async def _serve_with_hypercorn(app: Quart, host: str, port: int) -> None:
    config = Config()
    config.bind = [f"[{host}]:{port}" if ":" in host else f"{host}:{port}"]
    config.graceful_timeout = GRACE_PERIOD_SECONDS
    config.backlog = BACKLOG
    config.include_server_header = False
    await hypercorn.asyncio.serve(app, config, shutdown_trigger=_install_stop_signal().wait)


async def _serve_with_uvicorn(app: Quart, host: str, port: int) -> None:
    import uvicorn  # Imported lazily because the default app does not depend on it.

    config = uvicorn.Config(
        app,
        host=host,
        port=port,
        http="httptools",
        ws="none",
        lifespan="on",
        log_config=None,
        access_log=False,
        server_header=False,
        backlog=BACKLOG,
        timeout_keep_alive=KEEP_ALIVE_SECONDS,
        timeout_graceful_shutdown=GRACE_PERIOD_SECONDS,
    )
    # Uvicorn handles these signals while it serves, and raises them again after its shutdown. With the
    # default handlers, a requested stop would look like a crash.
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, lambda *_: sys.exit(0))
    await uvicorn.Server(config).serve()
