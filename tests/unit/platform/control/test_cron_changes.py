"""A change to nothing but cron jobs is a version, and keeps the replicas and workers running."""

from typing import Any

import pytest

from tests.support.control.process_types import process_table, start
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import advance_time

SHOP = service_table("shop", replicas=3) + process_table("worker", replicas=2, env=["QUEUE=mail"])


def cron_table(schedule: str) -> str:
    return f'[service.shop.cron.sweep]\nschedule = "{schedule}"\ncommand = "1"\n'


def list_containers(world: ControlPlaneRig) -> set[str]:
    return {*world.engines["shop"].running}


async def observe(world: ControlPlaneRig) -> tuple[int, set[int], list[str]]:
    """Return the current version, the versions of all replicas and workers, and the jobs' schedules."""
    await world.settle()
    processes = (await world.call("GET", "/shop/processes"))["processes"]
    versions = {replica["version"] for process in processes for replica in process["replicas"]}
    assert {upstream.version for upstream in world.controllers["shop"].pool.snapshot.upstreams} == versions
    jobs: list[Any] = (await world.call("GET", "/shop/cron"))["jobs"]
    current = (await world.call("GET", "/shop/versions"))["current"]
    return current, versions, [job["schedule"] for job in jobs]


@pytest.mark.virtual_time
async def test_adding_changing_and_removing_a_job_restarts_nothing(world: ControlPlaneRig) -> None:
    await start(world, SHOP)
    containers = list_containers(world)
    await world.apply(SHOP + cron_table("@yearly"))
    await advance_time(2)
    assert (await world.call("GET", "/shop/deploy"))["state"] == "done"
    assert await observe(world) == (2, {2}, ["@yearly"])
    await world.apply(SHOP + cron_table("@monthly"))
    assert await observe(world) == (3, {3}, ["@monthly"])
    await world.apply(SHOP)
    assert await observe(world) == (4, {4}, [])
    await world.call("DELETE", "/shop/deploy")
    assert await observe(world) == (3, {3}, ["@monthly"])
    await world.call("DELETE", "/shop/deploy?version=1")
    assert await observe(world) == (1, {1}, [])
    assert list_containers(world) == containers


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "takeover"])
@pytest.mark.parametrize("delay", [0.0, 5.0], ids=["during", "after"])
@pytest.mark.virtual_time
async def test_adoption_keeps_the_new_version(world: ControlPlaneRig, how: str, delay: float) -> None:
    await world.start(SHOP + cron_table("@monthly"))
    await world.settle()
    containers = list_containers(world)
    await world.apply(SHOP + cron_table("@yearly"))
    await advance_time(delay)
    await world.restart(how)
    assert await observe(world) == (2, {2}, ["@yearly"])
    await world.call("DELETE", "/shop/deploy")
    await world.settle()
    await world.restart(how)
    assert await observe(world) == (1, {1}, ["@monthly"])
    assert list_containers(world) == containers


@pytest.mark.virtual_time
async def test_adoption_does_not_need_the_version_that_started_the_replicas(world: ControlPlaneRig) -> None:
    shop = SHOP.replace("replicas = 3", "replicas = 3\nkeep-versions = 2")
    await start(world, shop)
    containers = list_containers(world)
    for schedule in ("@monthly", "@weekly", "@yearly"):
        await world.apply(shop + cron_table(schedule))
        await world.settle()
    await world.restart("kill")
    assert await observe(world) == (4, {4}, ["@yearly"])
    assert list_containers(world) == containers


@pytest.mark.slow
@pytest.mark.parametrize("change", ["deploy", "option"])
@pytest.mark.virtual_time
async def test_any_other_change_still_replaces_the_replicas(world: ControlPlaneRig, change: str) -> None:
    await start(world, SHOP)
    await world.apply(SHOP + cron_table("@yearly"))
    await world.settle()
    containers = list_containers(world)
    if change == "deploy":
        await world.call("POST", "/shop/deploy", {})
    else:
        await world.apply(SHOP.replace("shop:1", "shop:2") + cron_table("@monthly"))
    assert (await observe(world))[:2] == (3, {3})
    assert not list_containers(world) & containers
