"""The event stream of the Docker Engine breaks, repeats itself or falls silent, and hides no death."""

import asyncio
from pathlib import Path

import pytest

from analysis.chaos.faulty_engine_proxy import SOCKET, FaultyEngineProxy
from analysis.harness.docker_cli import docker
from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.rules.reason_codes import ReasonCode
from tests.support.docker.balancer import DockerBalancer
from tests.support.harness import wait_until

pytestmark = [
    pytest.mark.usefixtures("images"),
    pytest.mark.skipif(not SOCKET.exists(), reason="the engine is not behind a socket"),
]


async def kill(lb: DockerBalancer, name: str) -> None:
    """Kill a replica, and wait until it is replaced."""
    mark = lb.mark()
    ids = await asyncio.to_thread(lb.container_ids)  # A container gets its name a moment after it serves.
    await asyncio.to_thread(docker, "kill", ids[name])
    down = await asyncio.to_thread(lb.wait_for, LogCode.REPLICA_DOWN, 1, mark, replica=name)
    assert down["reason_code"] == ReasonCode.KILLED
    await asyncio.to_thread(lb.wait_for, LogCode.REPLICA_UP, 1, mark, replica=name)


async def test_detects_exits_despite_event_stream_faults(fleet: str, tmp_path: Path) -> None:
    async with FaultyEngineProxy(tmp_path / "docker.sock") as engine:

        async def cut() -> int:
            """Cut the event stream, unless the load balancer has not subscribed again yet."""
            return engine.cut_events()

        # Heartbeats would find the death as well, so they are rare here.
        options = ("--heartbeat-interval", "60", "--start-timeout", "300")
        lb = DockerBalancer(fleet, *options, env={"DOCKER_HOST": f"unix://{engine.path}"})
        first, second = lb.names
        await asyncio.to_thread(lb.start)
        try:
            for _ in range(2):  # Each subscription repeats the events of the last two seconds.
                await wait_until(cut)
                await kill(lb, first)
            restarts = {name: one["restarts"] for name, one in (await asyncio.to_thread(lb.state)).items()}
            assert restarts == {first: 2, second: 0}, "a repeated event does no harm"
            engine.silent = True
            mark = lb.mark()
            await kill(lb, second)
            engine.silent = False
            await asyncio.to_thread(lb.wait_for, LogCode.ENGINE_RECOVERED, 1, mark)
        finally:
            await asyncio.to_thread(lb.__exit__, None, None, None)
