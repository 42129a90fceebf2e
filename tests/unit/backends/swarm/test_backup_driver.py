"""Which volumes of a Swarm service a backup lists, and can reach."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from loadbalancer.artifacts.backup.format import ExternalData
from loadbalancer.backends.swarm import backup_driver
from loadbalancer.backends.swarm.backup_driver import SwarmBackupDriver
from loadbalancer.backends.swarm.local_volumes import LocalVolumes
from loadbalancer.backends.swarm.poller import ClusterSnapshot
from loadbalancer.backends.swarm.service_spec import name_anonymous_volumes
from loadbalancer.backends.swarm.volume_records import VolumeRecord
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.backup_driver import VolumeUser
from loadbalancer.fleet.model.identity import ReplicaIdentity
from tests.support.assertions import assert_mentions
from tests.support.swarm.nodes import make_node

ROWS = ExternalData(kind="volume", name="rows", location="rows")


def make_driver(records: Sequence[VolumeRecord]) -> SwarmBackupDriver:
    """Return a driver that reaches the engines of the nodes `own` and `peer`."""
    nodes = {name: make_node(name) for name in ("own", "peer", "worker")}
    nodes["crashed"] = make_node("crashed", state="down")
    poller = Mock(fetch_snapshot=AsyncMock(return_value=ClusterSnapshot(0, {}, nodes, records)))

    reply = AsyncMock(return_value={"Name": "rows", "Labels": None})
    by_node = {name: AsyncMock(_query_json=reply) for name in ("own", "peer")}
    engines: Any = SimpleNamespace(own_node_id="own", own_docker=by_node["own"], by_node=by_node)
    return SwarmBackupDriver(engines, Mock(), LocalVolumes(Mock(), "shop", "", poller, asyncio.Lock()))


async def test_a_backup_lists_the_anonymous_volumes_of_its_own_replicas() -> None:
    spec = ServiceSpec(volumes=("rows:/data", "/uploads"))
    records: list[VolumeRecord] = []
    for fleet, number in (("shop", 1), ("shop", 2), ("staging.shop", 1)):
        replica = ReplicaIdentity(f"web-{number}", number, "web")
        volumes = name_anonymous_volumes(spec, ["/uploads"], replica, fleet).volumes
        records += (VolumeRecord.create(volume.partition(":")[0], "own", "own") for volume in volumes)

    named, *anonymous = [data.location for data in await make_driver(records).list_data(spec)]

    assert named == "rows"
    assert [name.rpartition("web-")[2] for name in anonymous] == ["1.shop", "2.shop"]


@pytest.mark.parametrize("node", ["own", "peer"])
async def test_finds_a_volume_on_its_node(node: str) -> None:
    lookup = await make_driver([VolumeRecord.create("rows", node, node)]).look_up(ROWS)
    assert (lookup.exists, lookup.node) == (True, node)


@pytest.mark.parametrize(
    ("nodes", "advice"),
    [
        (["worker"], "docker node promote worker"),
        (["crashed"], "bring it back"),
        (["removed"], "has left the Swarm"),
        (["own", "peer"], "separate copies"),
    ],
)
async def test_says_why_it_cannot_read_a_volume(nodes: list[str], advice: str) -> None:
    lookup = await make_driver([VolumeRecord.create("rows", node, node) for node in nodes]).look_up(ROWS)
    assert lookup.exists is None
    assert_mentions(lookup.problem, advice)


async def test_a_restore_creates_volumes_where_their_users_can_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup_driver, "volume_exists", AsyncMock(return_value=False))
    monkeypatch.setattr(LocalVolumes, "is_shared", AsyncMock(return_value=False))
    users = [
        VolumeUser(ServiceSpec(), ["cache", "uploads"]),
        VolumeUser(ServiceSpec(placement=("node.id==peer",)), ["uploads"]),
        VolumeUser(ServiceSpec(), ["rows", "dumps"]),
        VolumeUser(ServiceSpec(placement=("node.id==worker",)), ["queue"]),
    ]

    placed = await make_driver([VolumeRecord.create("rows", "own", "own")]).place_volumes(users)

    unplaced = placed.pop("queue")
    assert unplaced.exists is None
    assert_mentions(unplaced.problem, "placement")
    nodes = {name: lookup.node for name, lookup in placed.items()}
    assert nodes == {"cache": "peer", "uploads": "peer", "dumps": "own"}


async def test_a_failed_restore_removes_only_the_records_that_it_made(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(backup_driver, "volume_exists", AsyncMock(return_value=False))
    monkeypatch.setattr(backup_driver, "run_container_tool", Mock(side_effect=BackendError("no image")))
    new = VolumeRecord.create("rows", "peer", "peer")
    used = replace(VolumeRecord.create("uploads", "peer", "peer"), users=frozenset({"shop.web-1"}))
    driver: Any = make_driver([new, used])

    with pytest.raises(BackendError):
        await driver.run_data_tool(["rows", "uploads"]).__aenter__()

    driver._docker.configs.delete.assert_awaited_once_with(new.config_name)
