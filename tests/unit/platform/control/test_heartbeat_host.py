"""A heartbeat names the service's host, unless that would change the checks of running replicas."""

import asyncio
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.fleet.health.probe.prober import HeartbeatMiss
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.platform.standby.fallback_discovery import FallbackDiscovery
from loadbalancer.platform.state import version_plan
from tests.support.control.rig import ControlPlaneRig, service_table


@pytest.fixture
def probe() -> Iterator[mock.Mock]:
    with mock.patch.object(ControlPlaneRig, "probe", autospec=True, side_effect=ControlPlaneRig.probe) as spy:
        yield spy


async def record_hosts(world: ControlPlaneRig, probe: mock.Mock) -> set[str]:
    """Return the hosts that the heartbeats of the next virtual seconds name."""
    await world.settle()
    probe.reset_mock()
    await asyncio.sleep(5)
    return {call.args[-1].heartbeat_host for call in probe.call_args_list}


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"host": ["*.shop.test", "www.test", "shop.test"], "redirect_host": "www.test"}, "shop.test"),
        ({"host": "shop.test", "heartbeat_host": "own.test"}, "own.test"),
        ({"host": "*.shop.test"}, ""),
    ],
)
@pytest.mark.virtual_time
async def test_default_is_the_first_host(
    world: ControlPlaneRig, probe: mock.Mock, options: dict[str, Any], expected: str
) -> None:
    await world.start(service_table("shop", **options))
    assert await record_hosts(world, probe) == {expected}


@pytest.mark.virtual_time
async def test_only_new_replicas_get_another_default(world: ControlPlaneRig, probe: mock.Mock) -> None:
    # Release 1.2.0 stored no host in a version.
    with mock.patch.object(version_plan, "_choose_heartbeat_host", return_value=""):
        await world.start(service_table("shop"))
    await world.restart("stop")
    assert await record_hosts(world, probe) == {""}
    assert world.controllers["shop"].service.desired.runnable_number == 1

    await world.apply(service_table("shop", host="new.test"))
    assert await record_hosts(world, probe) == {""}

    await world.apply(service_table("shop", host="new.test", image="shop:2"))
    assert await record_hosts(world, probe) == {"new.test"}


@pytest.fixture
def strict_application(probe: mock.Mock) -> None:
    """Let heartbeats pass only with the host `shop`, as with Django and `heartbeat-status = "200"`."""
    send = probe.side_effect

    async def check_host(world: ControlPlaneRig, host: str, port: int, spec: Any) -> Any:
        return await send(world, host, port, spec) if spec.heartbeat_host == "shop" else HeartbeatMiss("400")

    probe.side_effect = check_host


@pytest.mark.smoke
@pytest.mark.usefixtures("strict_application")
@pytest.mark.virtual_time
async def test_start_and_fallback_discovery_name_the_default_host(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    assert await world.request("shop") == "shop"

    # A standby knows the version only from the container's label.
    (container,) = world.engines["shop"].running.values()
    version = ServiceVersion.from_label(container.version.to_label(), {})
    assert version is not None
    found = Instance(container.identity, version, id=container.id, host="shop", port=container.port)

    lock = mock.Mock(list_instances=mock.AsyncMock(return_value=[found]), spans_nodes=False)
    rotation = await FallbackDiscovery(lock).discover(world.lb.directory.services["shop"])
    assert [member.hostname for member in rotation.members] == ["shop-1"]
