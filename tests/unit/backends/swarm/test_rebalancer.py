"""When the replicas of a Swarm are moved, and when they are not, in virtual time."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest

from analysis.simulation.loop import VirtualTimeLoop
from loadbalancer.backends.swarm.poller import ClusterSnapshot
from loadbalancer.backends.swarm.rebalancer import SwarmRebalancer
from loadbalancer.backends.swarm.service_spec import SwarmService
from loadbalancer.backends.swarm.volume_records import VolumeRecord
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.instance import Instance, InstancePhase, ReplicaIdentity
from tests.support.swarm.nodes import make_node


async def record_move_times(situation: str, outcome: str) -> list[int]:
    """Return when moves begin in five minutes, with two replicas on one node and none on the other."""
    clock, times = asyncio.get_running_loop().time, []
    started_at = clock()
    specs = [ReplicaIdentity(f"S{number}", number) for number in (1, 2)]
    if situation == "two types":
        specs[1] = ReplicaIdentity("worker-1", 1, "worker")
    nodes_with_data = {"local data": "a", "data elsewhere": "b", "data given up": ""}
    mounts = {"data": "/data"} if situation in nodes_with_data else {}
    records = [VolumeRecord.create("data", node, node) for node in nodes_with_data.get(situation, "")]
    services = {
        Instance(spec, phase=InstancePhase.SERVING): SwarmService("", spec, "a", local_mounts=mounts)
        for spec in specs
    }

    async def wait_for_snapshot() -> ClusterSnapshot:
        await asyncio.sleep(1)
        return ClusterSnapshot(clock(), {}, {name: make_node(name) for name in "ab"}, records)

    async def restart(hostname: str) -> None:
        times.append(round(clock() - started_at))
        (service,) = [service for service in services.values() if service.identity.hostname == hostname]
        if outcome == "fails":
            raise BackendError("no such image")
        service.node_id, service.force_update = {"moves": ("b", 0), "stays": ("a", 0)}.get(outcome, ("a", 1))

    swarm: Any = SimpleNamespace(wait_for_snapshot=wait_for_snapshot)
    with suppress(TimeoutError):
        async with asyncio.timeout(300):
            await SwarmRebalancer(restart, services, swarm, set, lambda: situation == "pulling").run()
    return times


@pytest.mark.parametrize(
    ("situation", "outcome", "times"),
    [
        ("uneven", "moves", [11]),
        ("local data", "moves", []),
        ("data given up", "moves", []),
        ("data elsewhere", "moves", [1, 2]),
        ("pulling", "moves", []),
        ("two types", "moves", []),
        ("uneven", "fails", [11, 41, 101, 221]),
        ("uneven", "stays", [11, 41, 101, 221]),
        ("uneven", "is sent back by the Swarm", [11, 41, 101, 221]),
    ],
)
def test_moves_only_when_useful_and_backs_off_failed_moves(
    situation: str, outcome: str, times: list[int]
) -> None:
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        assert runner.run(record_move_times(situation, outcome)) == times
