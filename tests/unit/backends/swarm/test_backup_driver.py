"""Which volumes of a Swarm service a backup lists, and can reach."""

import json
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

from loadbalancer.artifacts.backup.format import ExternalData
from loadbalancer.backends.swarm.backup_driver import SwarmBackupDriver
from loadbalancer.backends.swarm.local_volumes import LocalVolumes
from loadbalancer.backends.swarm.service_spec import name_anonymous_volumes
from loadbalancer.backends.swarm.volume_claims import format_label
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.model.instance import ReplicaIdentity
from tests.support.swarm.nodes import make_node


async def test_a_backup_lists_the_anonymous_volumes_of_its_own_replicas() -> None:
    spec = ServiceSpec(volumes=("rows:/data", "/uploads"))
    labels = {}
    for fleet, number in (("shop", 1), ("shop", 2), ("staging.shop", 1)):
        replica = ReplicaIdentity(f"web-{number}", number, "web")
        volumes = name_anonymous_volumes(spec, ["/uploads"], replica, fleet).volumes
        mounts = dict(volume.split(":") for volume in volumes)
        labels[f"node.labels.{format_label(fleet, replica)}"] = json.dumps(mounts)
    snapshot = SimpleNamespace(nodes={"a": replace(make_node("a"), attributes=labels)})
    poller = Mock(fetch_snapshot=AsyncMock(return_value=snapshot))

    driver = SwarmBackupDriver(Mock(), Mock(), LocalVolumes(Mock(), "shop", poller))
    named, *anonymous = [data.location for data in await driver.list_data(spec)]

    assert named == "rows"
    assert [name.rpartition("web-")[2] for name in anonymous] == ["1.shop", "2.shop"]


async def test_a_volume_that_another_node_has_is_out_of_reach() -> None:
    label = f"node.labels.{format_label('shop', ReplicaIdentity('web-1', 1, 'web'))}"
    node = replace(make_node("a"), attributes={label: json.dumps({"rows": "/data"})})
    poller = Mock(fetch_snapshot=AsyncMock(return_value=SimpleNamespace(nodes={"a": node})))
    volume = ExternalData(kind="volume", name="rows", location="rows")

    for own_node, exists in ((node.id, True), ("another", None)):
        docker = AsyncMock()
        docker.system.info.return_value = {"Swarm": {"NodeID": own_node}}
        driver = SwarmBackupDriver(docker, Mock(), LocalVolumes(docker, "shop", poller))
        assert (await driver.look_up(volume)).exists is exists
