"""The plain HTTP port redirects every request that the HTTPS port would accept."""

import asyncio
import socket

from loadbalancer.local_response import LocalResponse
from loadbalancer.proxy.transport.https_redirect import serve_https_redirects
from tests.support.harness import WAIT_TIMEOUT


def redirect(host, target):
    return LocalResponse(308, b"", (("Location", f"https://{host}{target}"),))


async def test_raw_utf8_in_a_target_is_encoded():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        async with serve_https_redirects(listener, redirect, WAIT_TIMEOUT, None):
            reader, writer = await asyncio.open_connection(*listener.getsockname())
            writer.write("GET /?q=é HTTP/1.1\r\nHost: x\r\n\r\n".encode())
            response = await reader.read()
            writer.close()
            await writer.wait_closed()

    assert b": https://x/?q=%C3%A9\r\n" in response
