"""The tunnel from the leader to a standby's Docker Engine, over real sockets and with a stand-in engine."""

import asyncio
import random
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

import aiohttp
import pytest
from aiodocker import Docker
from aiohttp import web

from loadbalancer.backends.docker.client import engine_call
from loadbalancer.backends.docker.state.leader_lock import LockHolder
from loadbalancer.backends.swarm.peer_engines import PeerEngines
from loadbalancer.config.settings import Settings
from loadbalancer.errors import EngineUnavailableError
from loadbalancer.net.listeners import listen_for_peers
from loadbalancer.platform.standby.engine_tunnel import TunnelServer, offer_engine
from loadbalancer.platform.standby.peer_server import PeerServer
from loadbalancer.util.tasks import BackgroundTasks


@dataclass
class Rig:
    holder: LockHolder
    engine: Docker
    peers: PeerEngines
    standby: BackgroundTasks
    is_waiting: asyncio.Event

    async def connect(self) -> Docker:
        """Start the standby's end, and return the leader's client for its engine."""
        connected = self.peers.changed.future
        self.standby.start(offer_engine(self.holder, self.engine), "offer")
        await connected
        return self.peers.by_node["b"]


@pytest.fixture
async def rig() -> AsyncIterator[Rig]:
    is_waiting = asyncio.Event()

    async def handle(request: web.Request) -> web.Response:
        if request.path.endswith("/echo"):
            return web.Response(body=await request.read())
        if request.path.endswith("/wait"):
            is_waiting.set()
            await asyncio.Future()
        return web.json_response({"ApiVersion": "1.41", "Name": "second", "Swarm": {"NodeID": "b"}})

    async with AsyncExitStack() as stack:
        path = Path(stack.enter_context(TemporaryDirectory()), "engine")  # `tmp_path` may be too long.
        app = web.Application(client_max_size=0)
        app.router.add_route("*", "/{path:.*}", handle)
        runner = web.AppRunner(app, handler_cancellation=True)
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        await web.UnixSite(runner, str(path)).start()
        engine = await stack.enter_async_context(Docker(f"unix://{path}"))

        peers = PeerEngines()
        listener = stack.enter_context(listen_for_peers(in_container=False))
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        holder = LockHolder("process", "a", "1", "", address, "key", signing_key="signing key")
        server = PeerServer(holder.key, lambda: None)
        tunnels = TunnelServer(holder, peers)
        tunnels.register(server)
        await stack.enter_async_context(server.serve(listener, Settings.model_validate({})))
        standby = BackgroundTasks()
        yield Rig(holder, engine, peers, standby, is_waiting)
        await standby.cancel()
        tunnels.close()


async def test_carries_concurrent_requests_unchanged(rig: Rig) -> None:
    docker = await rig.connect()

    async def echo(seed: int) -> bool:
        data = random.Random(seed).randbytes(1_000_000)
        async with docker._query("echo", "POST", data=data) as response:
            return await response.read() == data

    assert await asyncio.gather(*map(echo, range(3))) == [True] * 3


async def test_calls_fail_when_the_standby_is_gone(rig: Rig) -> None:
    docker = await rig.connect()

    async def call() -> None:
        with pytest.raises(EngineUnavailableError):
            async with engine_call("wait", timeout=None):
                await docker._query_json("wait")

    pending = asyncio.create_task(call())
    await rig.is_waiting.wait()
    disconnected = rig.peers.changed.future
    await rig.standby.cancel()
    await disconnected
    await pending
    await call()
    assert rig.peers.by_node == {}


async def test_pending_call_fails_when_the_standby_is_cut_off() -> None:
    peers = PeerEngines()
    near, far = socket.socketpair()

    async def open_tunnel() -> socket.socket:
        return near

    with near, far:
        far.setblocking(False)
        async with peers.register("b", open_tunnel):
            pending = asyncio.create_task(peers.by_node["b"].version())
            await asyncio.get_running_loop().sock_recv(far, 1)

        with pytest.raises(EngineUnavailableError):
            async with engine_call("read the version"):
                await pending


async def test_rejects_a_wrong_key(rig: Rig) -> None:
    with pytest.raises(aiohttp.WSServerHandshakeError):
        await offer_engine(replace(rig.holder, key="other"), rig.engine)
    assert rig.peers.by_node == {}


async def test_opens_no_tunnel_for_another_program_at_the_leaders_address(rig: Rig) -> None:
    connected = rig.peers.changed.future
    offering = asyncio.create_task(offer_engine(replace(rig.holder, signing_key="other"), rig.engine))
    await connected
    with pytest.raises(EngineUnavailableError):
        await rig.peers.by_node["b"]._query_json("wait")
    [error] = await asyncio.gather(offering, return_exceptions=True)
    assert isinstance(error, ValueError)
    assert not rig.is_waiting.is_set()
