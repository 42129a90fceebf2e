"""Every attempt of a request passes the access controls that are in effect when the attempt starts."""

from dataclasses import replace

import pytest

from loadbalancer.config.services import ServiceSettings
from loadbalancer.config.settings import Settings
from loadbalancer.proxy.middleware.chain import build_middleware_chain
from loadbalancer.proxy.services.router import Router, ServiceRoute
from tests.support.proxy.rig import CLIENT, proxy_rig
from tests.support.proxy.skew import respond, response, send_in_rollout


@pytest.mark.parametrize(("allowed", "status", "attempts"), [("203.0.113.1", 403, 1), (CLIENT, 200, 2)])
async def test_skew_retry_passes_an_added_access_control(allowed: str, status: int, attempts: int) -> None:
    async with proxy_rig(2) as rig:
        client = await send_in_rollout(rig)
        settings = ServiceSettings(rig.service.name, Settings.model_validate({"allow": allowed}))
        guarded = replace(rig.service, middleware=build_middleware_chain(settings))
        rig.server.router = Router([(ServiceRoute(), guarded)])
        await respond(rig, response(404, b"first"))
        assert len(rig.upstream_transports) == attempts
        if attempts > 1:
            await respond(rig, response(200, b"other"))
        assert client.written.startswith(b"HTTP/1.1 %d" % status)
        client.disconnect()
