"""A heartbeat names the service's host, unless that would change the checks of running replicas."""

import asyncio
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

from loadbalancer.platform.state import version_plan
from tests.support.control.rig import ControlPlaneRig, scenario, service_table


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
@scenario
async def test_default_is_the_first_host(
    world: ControlPlaneRig, probe: mock.Mock, options: dict[str, Any], expected: str
) -> None:
    await world.start(service_table("shop", **options))
    assert await record_hosts(world, probe) == {expected}


@scenario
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
