"""The server of the admin application, to which the proxy connects."""

import asyncio
import socket
from contextlib import closing
from typing import Any
from unittest import mock

from loadbalancer.admin.server import create_internal_server
from loadbalancer.config.settings import Settings
from tests.support.harness import WAIT_TIMEOUT
from tests.support.raw import GET


async def respond(scope: Any, receive: Any, send: Any) -> None:
    await send({"type": "http.response.start", "status": 204, "headers": []})
    await send({"type": "http.response.body"})


async def let_callbacks_run() -> None:
    for _ in range(50):
        await asyncio.sleep(0)


def test_connection_survives_a_stalled_event_loop() -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        listener = socket.create_server(("127.0.0.1", 0))
        stop = asyncio.Event()
        server = create_internal_server(Settings.model_validate({}), respond, listener, stop.wait, "test")
        server.start()
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        real_time = loop.time
        with closing(listener), closing(writer):
            try:
                for stall in (0, 20):
                    await let_callbacks_run()
                    with mock.patch.object(loop, "time", lambda stall=stall: real_time() + stall):
                        await let_callbacks_run()
                    writer.write(GET)
                    async with asyncio.timeout(WAIT_TIMEOUT):
                        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 204")
            finally:
                stop.set()
                await server.stop()

    asyncio.run(main())
