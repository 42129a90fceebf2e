"""A heartbeat or a page check over HTTP/2 accepts the responses that the proxy forwards."""

import asyncio
from contextlib import closing, suppress

import h2.exceptions
import pytest

from loadbalancer.fleet.health.probe.http2 import send_http2_request
from tests.support.proxy.http2_frames import SETTINGS, frame, headers

REQUEST = [(":method", "GET"), (":scheme", "http"), (":path", "/"), (":authority", "x")]
OK = (b":status", b"200")


async def request_with_response(fields):
    finished = asyncio.Event()

    async def respond(reader, writer):
        writer.write(frame(SETTINGS) + headers(1, fields))
        with closing(writer), suppress(ConnectionError):
            await reader.read()
        finished.set()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        try:
            return await send_http2_request("127.0.0.1", server.sockets[0].getsockname()[1], None, REQUEST)
        finally:
            await finished.wait()


async def test_accepts_what_the_proxy_repairs():
    fields = [OK, (b"connection", b"keep-alive"), (b"transfer-encoding", b"chunked"), (b"x-a", b" a\t")]
    response = await request_with_response(fields)
    assert (response.headers[":status"], response.headers["x-a"]) == ("200", "a")


@pytest.mark.parametrize(
    "fields",
    [[(b"x-a", b"200")], [(b":status", b"ok")], [OK, OK], [OK, (b"X-A", b"1")], [OK, (b"x-a", b"1\n")]],
    ids=["no status", "invalid status", "two statuses", "upper case", "line feed"],
)
async def test_rejects_what_the_proxy_refuses(fields):
    with pytest.raises(h2.exceptions.ProtocolError):
        await request_with_response(fields)
