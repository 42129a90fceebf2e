"""A project that a move has stopped runs nothing, until its maintenance mode ends."""

from unittest import mock

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.errors import BackendError
from loadbalancer.platform.status.ready_announcement import is_serving, is_starting
from tests.support.control.moves import CRON, move, up
from tests.support.control.process_types import JOBS, SHOP, running, start
from tests.support.control.rig import ServiceBackend, service_table
from tests.support.fleet.fakes import advance_time


def fill_disk():
    full = BackendError("the disk is full", code=ErrorCode.STORAGE_ERROR)
    return mock.patch.object(ServiceBackend, "write_state", side_effect=full)


@pytest.mark.parametrize("how", ["stop", "kill", "reboot", "takeover"])
@pytest.mark.virtual_time
async def test_nothing_runs_after_a_restart_until_resume(world, how):
    await start(world, SHOP + CRON + service_table("db"))
    assert (await move(world))["still_working"] == {}
    world.migrations.clear()

    await world.restart(how)
    await advance_time(70)
    service = world.controllers["shop"].service
    assert not world.running_images()
    assert not world.migrations
    assert is_serving(service.pool)
    assert not is_starting(service)

    assert (await world.call("POST", "/db/resume")).endswith("starting shop, db")
    assert await world.request("shop") == "shop"
    await advance_time(70)
    assert running(world)["worker", 1] == 2
    assert world.migrations


@pytest.mark.virtual_time
async def test_unconfirmed_move_ends_with_the_load_balancer(world):
    await start(world, SHOP)
    await move(world, confirm=False)
    await world.restart("kill")
    assert await world.request("shop") == "shop"


@pytest.mark.virtual_time
async def test_backup_and_resume_keep_only_the_maintenance_of_the_user(world):
    await start(world, SHOP + service_table("db"))
    await world.call("POST", "/db/pause", {"maintenance": True})
    await move(world)
    await world.restart("stop")
    await move(world)

    driver = mock.AsyncMock(**{"list_compose_projects.return_value": [], "list_data.return_value": []})
    with (
        mock.patch.object(ServiceBackend, "backup_driver", return_value=driver),
        mock.patch("asyncio.to_thread", side_effect=lambda work, *arguments: work(*arguments)),
    ):
        status, backup = await world.admin_request("POST", "/lb/backup")
    assert status == 200, world.logged_exceptions()
    keys = {entry["name"]: entry["state"].keys() & {"move", "maintenance"} for entry in backup["services"]}
    assert keys == {"shop": set(), "db": {"maintenance"}}

    await world.call("POST", "/shop/resume")
    await world.settle()
    assert world.running_images().keys() == {"shop", "db"}
    assert world.controllers["db"].pool.snapshot.maintenance


@pytest.mark.virtual_time
async def test_cancelled_cron_run_is_recorded(world):
    await start(world, SHOP + CRON)
    await world.call("POST", "/shop/cron/bill/run")
    await move(world, confirm=False)
    assert world.controllers["shop"].service.desired.cron["bill"].last_run.status == "cancelled"


@pytest.mark.virtual_time
async def test_restart_with_other_options_runs_no_release_command(world):
    await start(world, service_table("shop"))
    await move(world)

    changed = service_table("shop", image="shop:2") + 'release-command = "1"\n'
    await world.restart("stop", changed)
    await advance_time(10)
    assert not world.migrations

    await world.call("POST", "/shop/resume")
    await world.apply(changed)
    await world.settle()
    assert world.running_images() == {"shop": ["shop:2"]}
    assert world.migrations


@pytest.mark.parametrize("edited", [SHOP + service_table("new"), SHOP.replace("shop:1", "shop:2")])
@pytest.mark.virtual_time
async def test_up_is_refused_until_down(world, edited):
    await start(world, service_table("other"))
    await up(world, SHOP)
    await move(world, "shop")
    assert await up(world, SHOP) == 200

    await up(world, edited)
    assert world.last_error_code is ErrorCode.MAINTENANCE
    assert world.running_images().keys() == {"other"}

    await world.admin_request("DELETE", "/lb/projects/shop?services=shop")
    await up(world, edited)
    assert await world.request("shop") == "shop"


@pytest.mark.virtual_time
async def test_up_of_only_a_new_service_is_refused(world):
    await start(world, service_table("other"))
    await up(world, SHOP)
    await move(world, "shop")

    await up(world, service_table("new"), names=["shop", "new"])
    assert world.last_error_code is ErrorCode.MAINTENANCE
    assert world.running_images().keys() == {"other"}


@pytest.mark.virtual_time
async def test_restart_names_the_move(world):
    await start(world, SHOP)
    await move(world)
    await world.admin_request("POST", "/lb/services/shop/replicas/shop-1/restart")
    assert world.last_error_code is ErrorCode.MAINTENANCE


@pytest.mark.virtual_time
async def test_full_disk_delays_storing_the_move_and_does_not_hinder_resume(world):
    await start(world, SHOP + service_table("db"))
    with fill_disk():
        await move(world)
    await advance_time(5)
    await world.restart("kill")
    assert not world.running_images()

    with fill_disk():
        await world.admin_request("POST", "/lb/services/shop/resume")
        assert await world.request("db") == "db"
    world.log.remove(*world.logged(LogCode.REQUEST_FAILED))


@pytest.mark.parametrize("text", [SHOP, service_table("shop") + CRON])
@pytest.mark.virtual_time
async def test_move_names_the_services_that_keep_working(world, text):
    await start(world, service_table("other"))
    await up(world, text)
    assert (await move(world, "third"))["still_working"] == {"shop": ["shop"]}


@pytest.mark.virtual_time
async def test_load_balancer_with_only_moved_workers_is_healthy(world):
    await start(world, JOBS)
    await move(world)
    assert (await world.admin_request("GET", "/lb/health"))[0] == 200
