"""`start-timeout` through rollbacks, restarts and an upgrade."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.platform.state.desired import DesiredService
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import advance_time
from tests.support.format_2 import to_format_2


async def deploy_file(world: ControlPlaneRig, text: str) -> None:
    await world.apply(text)
    await world.settle()


async def roll_back(world: ControlPlaneRig, query: str = "") -> None:
    await world.call("DELETE", f"/shop/deploy{query}")
    await world.settle()


def get_timeouts(world: ControlPlaneRig) -> dict[str, float]:
    """Return the timeout with which each process type would start now."""
    spec = world.controllers["shop"].pool.running_spec
    return {name: spec.for_process(name).start_timeout for name in spec.process_types}


@pytest.mark.slow
@pytest.mark.parametrize("has_version_between", [False, True])
@pytest.mark.virtual_time
async def test_a_raised_timeout_lets_a_slow_version_return(
    world: ControlPlaneRig, has_version_between: bool
) -> None:
    await world.start(service_table("shop", start_timeout=5))
    if has_version_between:
        await deploy_file(world, service_table("shop", image="shop:2", start_timeout=5))
    await deploy_file(world, service_table("shop", image="shop:2", start_timeout=120))

    with mock.patch.object(
        world.engines["shop"], "never_ready", lambda container: container.version.number == 1
    ):
        await world.call("DELETE", "/shop/deploy?version=1")
        await advance_time(100)
    await world.settle()

    assert world.running_images() == {"shop": ["shop:1"]}
    assert not world.logged(LogCode.REPLACEMENT_FAILED)
    assert get_timeouts(world) == {"web": 120}


@pytest.mark.virtual_time
async def test_a_rollback_keeps_the_timeouts_of_process_types(world: ControlPlaneRig) -> None:
    worker = '[service.shop.process.{}]\ncommand = "work"\nstart-timeout = {}\n'
    await world.start(service_table("shop") + worker.format("mail", 5) + worker.format("old", 6))
    await deploy_file(world, service_table("shop", start_timeout=60) + worker.format("mail", 90))

    await roll_back(world)

    assert get_timeouts(world) == {"web": 60, "mail": 90, "old": 6}


@pytest.mark.virtual_time
async def test_a_restart_does_not_read_the_old_timeout_from_a_replica(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    await deploy_file(world, service_table("shop", start_timeout=120))
    await roll_back(world, "?version=1")

    await world.restart("kill")

    assert get_timeouts(world) == {"web": 120}


@pytest.mark.parametrize("ending", ["failure", "rollback"])
@pytest.mark.virtual_time
async def test_an_unfinished_deployment_leaves_the_timeout(world: ControlPlaneRig, ending: str) -> None:
    await world.start(service_table("shop", start_timeout=60))

    image = "bad:2" if ending == "failure" else "shop:2"
    await world.call("POST", "/shop/deploy", {"image": image, "start_timeout": 5, "bake": 100})
    await advance_time(10)
    if ending == "rollback":
        await roll_back(world)
    await world.settle()

    assert (world.running_images(), get_timeouts(world)) == ({"shop": ["shop:1"]}, {"web": 60})


@pytest.mark.virtual_time
async def test_a_rollback_does_not_rewrite_the_changes_of_versions(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    await deploy_file(world, service_table("shop", image="shop:2"))
    await deploy_file(world, service_table("shop", image="shop:2", start_timeout=120))

    async def list_changes() -> list[list[str]]:
        return [version["changes"] for version in (await world.call("GET", "/shop/versions"))["versions"]]

    before = await list_changes()
    for number in (1, 3, 2):
        await roll_back(world, f"?version={number}")
        assert await list_changes() == before


@contextmanager
def save_without(key: str) -> Iterator[None]:
    """Save states as a release did whose versions lacked this key."""
    serialize = DesiredService.serialize

    def omit_key(state: DesiredService) -> str:
        return re.sub(
            rf'"{key}":', '"ignored":', json.dumps(to_format_2(serialize(state)), separators=(",", ":"))
        )

    with mock.patch.object(DesiredService, "serialize", omit_key):
        yield


@pytest.mark.parametrize(("key", "value"), [("start_timeout", 120), ("heartbeat_path", "/up")])
@pytest.mark.virtual_time
async def test_a_service_that_was_down_during_an_upgrade_keeps_its_settings(
    world: ControlPlaneRig, key: str, value: object
) -> None:
    async def up(**service: Any) -> None:
        service["options"] = {"host": "shop", "replicas": 1, key: value, **service.get("options", {})}
        status, message = await world.admin_request(
            "PUT", "/lb/projects/shop", {"services": {"shop": service}}
        )
        assert status == 200, message
        await world.settle()

    with save_without(key):
        await world.start("empty = true")
        await up(options={"image": "shop:1"})
        await world.admin_request("DELETE", "/lb/projects/shop?services=shop")
        await world.settle()
    await world.restart("kill")

    # The first request of `up` adds the service without its code, and that loads the stored versions.
    await up(source="build", code={"digest": "a" * 64})

    (version,) = world.controllers["shop"].service.desired.versions
    assert getattr(version.spec, key) == value
