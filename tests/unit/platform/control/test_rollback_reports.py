"""What the admin API and `status` report about rollbacks, and about the problems of other services."""

from typing import Any

import pytest

from loadbalancer.cli.follow.status import show_once
from tests.support.control.process_types import process_table, start
from tests.support.control.rig import ControlPlaneRig, service_table


async def deploy(world: ControlPlaneRig, service: str = "shop", **fields: Any) -> None:
    await world.call("POST", f"/{service}/deploy", fields)
    await world.settle()


async def list_problems(world: ControlPlaneRig, service: str = "shop") -> list[Any]:
    return [*(await world.call("GET", f"/{service}/status"))["problems"]]


@pytest.mark.virtual_time
async def test_status_warns_after_a_failed_rollback_to_a_number(world: ControlPlaneRig) -> None:
    world.is_bad_image_fixed = True
    await start(world, service_table("shop", image="bad"))
    await deploy(world, image="shop:2")
    await deploy(world, image="shop:3")
    world.is_bad_image_fixed = False
    await deploy(world, image="bad:2")
    assert await list_problems(world) == []

    await world.call("DELETE", "/shop/deploy?version=1")
    await world.settle()
    (problem,) = await list_problems(world)
    assert problem["level"] == "warn"
    assert "rollback 1" in problem["remedy"]
    await deploy(world, image="bad:2")
    await world.restart("kill")
    assert await list_problems(world) == [problem]
    await deploy(world, image="shop:4")
    assert await list_problems(world) == []


@pytest.mark.slow
@pytest.mark.wording
@pytest.mark.virtual_time
async def test_rollback_names_the_variables_that_it_changes(world: ControlPlaneRig) -> None:
    shop = service_table("shop", env=["KEY=secret-1", "SAME=1", "GONE=secret"])
    await start(world, shop + process_table("worker", env=["QUEUE=secret-1"]))
    await world.apply(shop + process_table("worker", env=["QUEUE=secret-2"]))
    await world.settle()
    await deploy(world, env={"KEY": "secret-2", "GONE": None, "NEW": "secret"})
    await deploy(world, image="shop:2")

    assert "note" not in await world.call("DELETE", "/shop/deploy")
    await world.settle()
    assert (await world.call("DELETE", "/shop/deploy?version=1"))["note"] == (
        "these variables get their values of version 1 back: GONE, KEY, QUEUE (worker); "
        "these variables are removed: NEW"
    )
    await world.settle()
    await deploy(world, env={"KEY": "secret-3"})
    note = (await world.call("DELETE", "/shop/deploy"))["note"]
    assert note == "these variables get their values of version 1 back: KEY"


@pytest.mark.virtual_time
async def test_service_status_omits_the_configuration_errors_of_others(world: ControlPlaneRig) -> None:
    await start(world, service_table("api") + service_table("shop"))
    await world.apply(service_table("api") + service_table("shop", image="bad"))
    await world.settle()
    assert (await world.call("GET", "/api/status"))["level"] == "good"
    assert await list_problems(world, "api") == []
    (problem,) = await list_problems(world, "shop")
    assert (await world.admin_request("GET", "/lb/status"))[1]["problems"] == [problem]


@pytest.mark.virtual_time
async def test_service_status_omits_the_configuration_warnings_of_others(world: ControlPlaneRig) -> None:
    await start(world, service_table("api") + service_table("shop", path="/shop/*"))
    assert await list_problems(world, "api") == []
    assert len(await list_problems(world, "shop")) == 1


@pytest.mark.parametrize(("service", "has_drift"), [("api", False), ("shop", True)])
@pytest.mark.virtual_time
async def test_piped_status_omits_the_drift_of_others(
    world: ControlPlaneRig, service: str, has_drift: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    await start(world, service_table("api") + service_table("shop"))
    await deploy(world, env={"MARK": "1"})
    state: Any = {
        "fleet": await world.call("GET", f"/{service}/replicas"),
        "status": await world.call("GET", f"/{service}/status"),
    }
    show_once(lambda: state, as_json=False, is_service_named=True)
    assert ("env.MARK" in capsys.readouterr().err) == has_drift
