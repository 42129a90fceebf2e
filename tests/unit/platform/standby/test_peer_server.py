"""The peer server lets only requests with the key reach the admin API or an endpoint."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any

import aiohttp
import pytest

from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.net.listeners import listen_for_peers
from loadbalancer.platform.standby.messages import KEY_HEADER, NOT_ACTIVE_STATUS
from loadbalancer.platform.standby.peer_server import PeerServer

KEY = "sesame"


@dataclass
class Rig:
    session: aiohttp.ClientSession
    is_leader: bool = True
    scopes: list[Any] = field(default_factory=list)

    async def handle(self, scope: Any, _receive: Any, send: Any) -> None:
        self.scopes.append(scope)
        if scope["type"] == "websocket":
            await send({"type": "websocket.send", "text": scope["path"]})
        else:
            await send({"type": "http.response.start", "status": 204, "headers": []})
            await send({"type": "http.response.body"})

    async def get_status(self, *keys: str) -> int:
        async with self.session.get("/rep", headers=[(KEY_HEADER, key) for key in keys]) as response:
            return response.status

    async def can_connect(self, path: str, *keys: str) -> bool:
        try:
            async with self.session.ws_connect(path, headers=[(KEY_HEADER, key) for key in keys]) as socket:
                assert await socket.receive_str() == path
        except aiohttp.WSServerHandshakeError:
            return False
        return True


@pytest.fixture
async def rig() -> AsyncIterator[Rig]:
    with listen_for_peers(in_container=False) as listener:
        rig = Rig(aiohttp.ClientSession(f"http://127.0.0.1:{listener.getsockname()[1]}"))
        server = PeerServer(KEY, lambda: rig.handle if rig.is_leader else None)
        server.add_endpoint("/always", rig.handle)
        server.add_endpoint("/leader", rig.handle, lambda: rig.is_leader)
        async with server.serve(listener, ServiceOptions.model_validate({})), rig.session:
            yield rig


@pytest.mark.parametrize("keys", [(), ("",), ("other",), (KEY, "other"), ("other", KEY)])
async def test_rejects_anything_but_the_key(rig: Rig, keys: tuple[str, ...]) -> None:
    assert await rig.get_status(*keys) == NOT_ACTIVE_STATUS
    assert not await rig.can_connect("/always", *keys)
    assert rig.scopes == []


async def test_admin_api_sees_neither_the_key_nor_the_peers_address(rig: Rig) -> None:
    assert await rig.get_status(KEY) == 204
    (scope,) = rig.scopes
    assert scope["client"] is None
    assert KEY_HEADER.encode() not in dict(scope["headers"])


async def test_serves_only_what_is_available(rig: Rig) -> None:
    assert await rig.can_connect("/leader", KEY)
    assert not await rig.can_connect("/unknown", KEY)
    rig.is_leader = False
    assert await rig.can_connect("/always", KEY)
    assert not await rig.can_connect("/leader", KEY)
    assert await rig.get_status(KEY) == NOT_ACTIVE_STATUS
