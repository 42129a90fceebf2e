"""A version that changes only request settings restarts nothing, and pushes no code out of the history."""

import pytest

from tests.support.control.rig import ControlPlaneRig, service_table


async def list_images(world: ControlPlaneRig) -> set[str]:
    return {version["image"] for version in (await world.call("GET", "/shop/versions"))["versions"]}


@pytest.mark.virtual_time
async def test_settings_alone_restart_nothing_and_keep_earlier_code(world: ControlPlaneRig) -> None:
    keys = {"keep_versions": 2, "release_command": "1"}
    await world.start(service_table("shop", image="shop:1", **keys))
    await world.apply(service_table("shop", image="shop:2", **keys))
    await world.settle()
    replicas = [replica["id"] for replica in (await world.call("GET", "/shop/replicas"))["replicas"]]
    migrations = len(world.migrations)

    for seconds in range(40, 45):
        await world.apply(service_table("shop", image="shop:2", response_timeout=seconds, **keys))
        await world.settle()

    assert [replica["id"] for replica in (await world.call("GET", "/shop/replicas"))["replicas"]] == replicas
    assert (await world.call("GET", "/shop/deploy"))["keeps_replicas"]
    assert len(world.migrations) == migrations
    assert await list_images(world) == {"shop:1", "shop:2"}
