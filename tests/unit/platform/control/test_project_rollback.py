"""A rollback of several services happens whole or not at all, and also undoes additions and removals."""

import asyncio
import signal
from typing import Any
from unittest import mock

import pytest

from loadbalancer.api.error_codes import ErrorCode
from tests.support.control.change_machine import RESTARTS, make_table, run_machine
from tests.support.control.change_stages import Stage
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import advance_time

OLD = {"api": ["api:1"], "web": ["bad:1"]}
NEW = {"api": ["api:2"], "web": ["web:2"]}

SHOP_AND_BLOG = service_table("shop") + service_table("blog", image="bad:1")
MERGED_SHOP = service_table("shop", host=["shop", "blog"], image="shop:2")

MOMENTS = {
    "stored": lambda controller: controller.rollback,
    "started": lambda controller: controller.service.desired.running,
    "ended": lambda controller: (
        controller.service.desired.deployments[-1].id == 2 and not controller.service.deployer.is_running
    ),
}
"""The moments of a rollback, each as a test that one of the services passes first."""


async def change(world: ControlPlaneRig, before: str, after: str) -> None:
    """Deploy two files. The image `bad:1` works until a test says otherwise."""
    world.is_bad_image_fixed = True
    await world.start(before)
    await world.apply(after)
    await world.settle()


async def change_both(world: ControlPlaneRig) -> None:
    """Deploy new code in two services, and move a host from one to the other."""
    before = service_table("api", host=["api", "www"]) + service_table("web", image="bad:1")
    after = service_table("api", image="api:2") + service_table("web", image="web:2", host=["web", "www"])
    await change(world, before, after)


async def roll_back(world: ControlPlaneRig, name: str, *hosts: str) -> Any:
    """Roll back, and check that the hosts respond all the while."""
    responses = set()

    async def visit() -> None:
        for _ in range(300):
            responses.update([await world.request(host) for host in hosts])
            await advance_time(0.02)

    visitor = asyncio.create_task(visit())
    result = await world.call("POST", f"/{name}/rollback", {})
    await world.settle()
    await visitor

    assert not [response for response in responses if isinstance(response, int)]
    return result


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_no_service_goes_back_if_one_cannot(world: ControlPlaneRig) -> None:
    await change_both(world)

    world.is_bad_image_fixed = False
    await roll_back(world, "api", "api", "web", "www")
    assert world.running_images() == NEW
    assert await world.request("www") == "web"
    assert (await world.call("GET", "/api/deploy"))["cause"] == "other_service_failed"

    world.is_bad_image_fixed = True
    await roll_back(world, "api", "api", "web", "www")
    assert world.running_images() == OLD
    assert await world.request("www") == "api"


@pytest.mark.slow
@pytest.mark.parametrize("works", [True, False], ids=["success", "failure"])
@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.parametrize(
    "how", ["kill", *(pytest.param(how, marks=pytest.mark.long) for how in RESTARTS[1:])]
)
@pytest.mark.virtual_time
async def test_next_load_balancer_finishes_the_rollback(
    world: ControlPlaneRig, how: str, moment: str, works: bool
) -> None:
    await change_both(world)

    world.is_bad_image_fixed = works
    world.send("POST", "/lb/services/api/rollback", {}, [])
    async with asyncio.timeout(30):
        while not any(map(MOMENTS[moment], world.controllers.values())):
            await advance_time(0.001)
    await world.restart(how)
    await world.settle()

    assert world.running_images() == (OLD if works else NEW)
    assert await world.request("www") == ("api" if works else "web")


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_second_request_joins_the_rollback(world: ControlPlaneRig) -> None:
    await change_both(world)

    first = await world.call("POST", "/api/rollback", {})
    second = await world.call("POST", "/web/rollback", {})
    await world.settle()

    assert [service["deployment"]["id"] for service in second["services"]] == [
        service["deployment"]["id"] for service in first["services"]
    ]
    assert world.running_images() == OLD


@pytest.mark.virtual_time
async def test_later_change_does_not_leave_a_service_waiting(world: ControlPlaneRig) -> None:
    async with run_machine(world, "image", ["api", "web"], is_project=True) as machine:
        machine.build("api")
        machine.build("web")
        await machine.change()

        await world.call("POST", "/web/rollback", {"scope": "project"})
        machine.build("web")
        request = machine.writer.make_request({"web": machine.file["web"]})
        await world.admin_request("PUT", "/lb/projects/shop", request)
        await world.settle()

        assert world.running_images() == {"api": ["api:1"], "web": ["web:4"]}


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_removed_service_returns_with_its_host(world: ControlPlaneRig) -> None:
    await change(world, SHOP_AND_BLOG, MERGED_SHOP)

    result = await roll_back(world, "shop", "shop", "blog")
    assert result["restored"] == [{"service": "blog", "left_out_routes": []}]
    assert result["services"][0]["dropped_routes"] == []

    for how in ("", *RESTARTS):
        if how:
            await world.restart(how)
            await world.settle()
        assert world.running_images() == {"shop": ["shop:1"], "blog": ["bad:1"]}
        assert (await world.request("blog"), await world.get_config_errors()) == ("blog", "")


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_nothing_goes_back_if_the_removed_service_cannot_start(world: ControlPlaneRig) -> None:
    await change(world, SHOP_AND_BLOG, MERGED_SHOP)

    world.is_bad_image_fixed = False
    (restored,) = (await roll_back(world, "shop"))["restored"]
    assert "has failed" in restored["failure"]
    assert world.running_images() == {"shop": ["shop:2"]}
    assert (await world.request("blog"), list(world.controllers)) == ("shop", ["shop"])

    world.is_bad_image_fixed = True
    await roll_back(world, "shop", "shop", "blog")
    assert world.running_images() == {"shop": ["shop:1"], "blog": ["bad:1"]}


@pytest.mark.slow
@pytest.mark.parametrize("command", ["apply", "sighup", "stop"])
@pytest.mark.virtual_time
async def test_removal_alone_is_the_last_change(world: ControlPlaneRig, command: str) -> None:
    shop = service_table("shop", image="shop:2")
    world.is_bad_image_fixed = True
    await world.start(SHOP_AND_BLOG)
    for text in (shop + service_table("blog", image="bad:1"), shop):
        world.file.write_text(text)
        if command == "apply":
            await world.apply(text)
        elif command == "sighup":
            world.lb.signal(signal.SIGHUP)
        else:
            await world.restart(command)
        await world.settle()

    await roll_back(world, "shop", "shop")
    assert world.running_images() == {"shop": ["shop:2"], "blog": ["bad:1"]}

    for name in ("shop", "blog"):
        status, _ = await world.admin_request("POST", f"/lb/services/{name}/rollback", {})
        assert (status, world.last_error_code) == (400, ErrorCode.NO_PREVIOUS_VERSION)


@pytest.mark.slow
@pytest.mark.parametrize("works", [True, False], ids=["success", "failure"])
@pytest.mark.virtual_time
async def test_renamed_service_gets_its_old_name_back(world: ControlPlaneRig, works: bool) -> None:
    await change(world, service_table("shop", image="bad:1"), service_table("store", host="shop"))
    assert world.running_images() == {"store": ["store:1"]}

    world.is_bad_image_fixed = works
    await roll_back(world, "store", "shop")
    await world.restart("kill")
    await world.settle()

    assert world.running_images() == ({"shop": ["bad:1"]} if works else {"store": ["store:1"]})
    assert await world.request("shop") == ("shop" if works else "store")


@pytest.mark.smoke
@pytest.mark.virtual_time
async def test_rollback_undoes_down(world: ControlPlaneRig) -> None:
    async with run_machine(world, "image", ["api", "web"], is_project=True) as machine:
        machine.build("web")
        await machine.change()
        await world.admin_request("DELETE", "/lb/projects/shop?services=api")

        await world.call("POST", "/web/rollback", {"scope": "project"})
        assert world.running_images() == {"api": ["api:1"], "web": ["web:2"]}
        assert await world.request("api") == "api"


@pytest.mark.parametrize("is_edited", [True, False])
@pytest.mark.virtual_time
async def test_rollback_after_down_and_up_stops_no_service(world: ControlPlaneRig, is_edited: bool) -> None:
    async with run_machine(world, "image", ["db", "web"], is_project=True) as machine:
        await world.admin_request("DELETE", "/lb/projects/shop?services=db,web")
        if is_edited:
            machine.build("web")
        await world.admin_request("PUT", "/lb/projects/shop", machine.writer.make_request(machine.file))
        await world.settle()

        status, _ = await world.admin_request("POST", "/lb/services/web/rollback", {"scope": "project"})
        await world.settle()

    assert status == (200 if is_edited else 400)
    assert world.running_images() == {"db": ["db:1"], "web": ["web:1"]}


@pytest.mark.parametrize("scope", ["project", "service"])
@pytest.mark.parametrize(("source", "has_failed"), [("code", False), ("code", True), ("image", True)])
@pytest.mark.virtual_time
async def test_return_after_down_is_no_failed_change(
    world: ControlPlaneRig, source: str, has_failed: bool, scope: str
) -> None:
    async with run_machine(world, source, ["web"], is_project=True) as machine:
        good = machine.writer.make_request(machine.file)
        if has_failed:
            machine.build("web", Stage.START)
            await machine.change(name="web", stage=Stage.START, fails=True)
        await world.admin_request("DELETE", "/lb/projects/shop?services=web")

        # Until its code is uploaded, the service only waits.
        if source == "code":
            waiting = {"services": {"web": {**good["services"]["web"], "code": {"digest": "ff"}}}}
            assert (await world.admin_request("PUT", "/lb/projects/shop", waiting))[1]["uploads"] == ["web"]
        await world.admin_request("PUT", "/lb/projects/shop", good)
        await world.settle()

        status, result = await world.admin_request("POST", "/lb/services/web/rollback", {"scope": scope})

    assert status == 400, result


@pytest.mark.parametrize("source", ["image", "code"])
@pytest.mark.virtual_time
async def test_addition_alone_is_the_last_change(world: ControlPlaneRig, source: str) -> None:
    async with run_machine(world, source, ["web"], is_project=True) as machine:
        machine.build("web")
        await machine.change()
        machine.set_table("api", make_table("api", source))
        await world.admin_request("PUT", "/lb/projects/shop", machine.writer.make_request(machine.file))
        await world.settle()

        result = await world.call("POST", "/web/rollback", {"scope": "project"})
        await world.settle()

    assert (result["removed"], result["services"], list(world.controllers)) == (["api"], [], ["web"])


@pytest.mark.parametrize("is_interrupted", [False, True])
@pytest.mark.virtual_time
async def test_second_addition_is_undone_like_the_first(world: ControlPlaneRig, is_interrupted: bool) -> None:
    """The version that the first rollback has withdrawn must not serve again."""
    async with run_machine(world, "image", ["web"], is_project=True) as machine:

        async def up() -> None:
            await world.admin_request("PUT", "/lb/projects/shop", machine.writer.make_request(machine.file))
            await world.settle()

        machine.set_table("api", make_table("api", "image"))
        await up()
        await world.call("POST", "/web/rollback", {"scope": "project"})
        await world.settle()
        await world.restart("kill", backend="docker")

        machine.build("api")
        await up()
        if is_interrupted:
            await world.admin_request("DELETE", "/lb/projects/shop?services=api")
            await world.settle()
            await up()
        await world.admin_request("POST", "/lb/services/web/rollback", {"scope": "project"})
        await world.settle()

    assert world.running_images() == {"web": ["web:1"]} | ({"api": ["api:2"]} if is_interrupted else {})


@pytest.mark.virtual_time
async def test_forgetting_a_removed_service_leaves_nothing_to_undo(world: ControlPlaneRig) -> None:
    async with run_machine(world, "image", ["api", "old", "web"], is_project=True) as machine:
        machine.build("api")
        machine.build("web")
        await machine.change()
        await world.admin_request("DELETE", "/lb/projects/shop?services=old")
        await world.settle()
        await world.admin_request("DELETE", "/lb/retired/old")
        before = world.running_images()

        status, _ = await world.admin_request("POST", "/lb/services/web/rollback", {"scope": "project"})
        await world.settle()

    assert (status, world.last_error_code) == (400, ErrorCode.NO_PREVIOUS_VERSION)
    assert world.running_images() == before


@pytest.mark.virtual_time
async def test_first_change_is_not_undone(world: ControlPlaneRig) -> None:
    async with run_machine(world, "image", ["api", "web"], is_project=True):
        status, _ = await world.admin_request("POST", "/lb/services/web/rollback", {"scope": "project"})
        await world.settle()

    assert (status, world.last_error_code) == (400, ErrorCode.NO_PREVIOUS_VERSION)
    assert world.running_images() == {"api": ["api:1"], "web": ["web:1"]}


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_site_keeps_its_new_host_if_another_project_has_the_old_one(world: ControlPlaneRig) -> None:
    def format_file(host: str, version: int) -> str:
        web = service_table("web", host=host, image=f"web:{version}")
        return web + service_table("api", host=host, path="/api", image=f"api:{version}")

    async with run_machine(world, "image", ["other"], is_project=True) as machine:
        for text in (format_file("old", 1), format_file("new", 2)):
            await world.apply(text)
            await world.settle()
        machine.move_host("old", "other")
        await machine.change()

        result = await roll_back(world, "web", "new")
        assert "keeps new" in result["services"][0]["deployment"]["note"]

    assert world.running_images() == {"other": ["other:1"], "web": ["web:1"], "api": ["api:1"]}
    assert [await world.request(host, "/api") for host in ("old", "new")] == ["other", "api"]


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_forgotten_service_stays_away(world: ControlPlaneRig) -> None:
    await change(world, SHOP_AND_BLOG, MERGED_SHOP)
    await world.admin_request("DELETE", "/lb/retired/blog")

    result = await world.call("POST", "/shop/rollback", {"check": True})
    assert (result["restored"], result["services"][0]["dropped_routes"]) == ([], ["blog"])


@pytest.mark.virtual_time
async def test_apply_returns_only_when_the_replaced_service_is_gone(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    manager = world.lb.active._manager
    follow_services = manager.follow_services

    # On a busy machine, a deployment can end at any point of the command's loop.
    async def follow_slowly() -> None:
        await follow_services()
        await advance_time(0.5)

    with mock.patch.object(manager, "follow_services", follow_slowly):
        await world.apply(service_table("store", host="shop"))
    assert list(world.controllers) == ["store"]
