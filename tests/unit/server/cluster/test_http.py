"""The messages between replicas over real HTTP."""

import asyncio
import logging
from functools import partial

import aiohttp
import pytest
from aiohttp import web

from server.cluster.codec import EnvelopeCodec
from server.cluster.http_transport import MESSAGES_PATH, PeerOutbox
from server.log_codes import LogCode
from tests.support.harness import eventually


async def test_redirect_counts_as_rejection(caplog: pytest.LogCaptureFixture) -> None:
    paths: list[str] = []

    async def redirect(request: web.Request) -> web.Response:
        paths.append(request.path)
        return web.Response(status=302, headers={"Location": "/login"})

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", redirect)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    host, port = runner.addresses[0][:2]
    async with aiohttp.ClientSession() as session:
        outbox = PeerOutbox(session, EnvelopeCodec({}), f"{host}:{port}", "token", pytest.fail)
        with caplog.at_level(logging.WARNING):
            outbox.put(b"\xc0")
            refused = partial(eventually, lambda: bool(caplog.records) or len(paths) > 1, "it is logged")
            await asyncio.to_thread(refused)
        await outbox.close()
    await runner.cleanup()
    assert paths == [MESSAGES_PATH]
    assert any(
        vars(record).get("code") is LogCode.PEER_REJECTED_MESSAGES and "302" in record.getMessage()
        for record in caplog.records
    )
