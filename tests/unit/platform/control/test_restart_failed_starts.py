"""A restart undoes an edit that cannot start only if the old version can."""

import asyncio

import pytest

from tests.support.control.process_types import process_table, running, start
from tests.support.control.rig import scenario, service_table
from tests.support.fleet.fakes import advance_time, wait_until

LAYOUTS = {
    "one": service_table("shop"),
    "three": service_table("shop", replicas=3),
    "stop-first": service_table("shop", update_order="stop-first"),
    "worker": service_table("shop") + process_table("worker"),
    "only-worker": '[service.shop]\nimage = "shop:1"\n' + process_table("worker"),
}

layouts = pytest.mark.parametrize("file", LAYOUTS.values(), ids=LAYOUTS)


def edit(file, number=2):
    return file.replace("shop:1", f"shop:{number}")


def require_database(world):
    """Make each container exit at its start, unless the test has added its version to the returned set."""
    accepted = set()
    engine = world.engines["shop"]
    create = engine.create
    engine.never_ready = lambda container: container.version.number not in accepted

    def connect(container):
        if container.id in engine.running and container.version.number not in accepted:
            engine.terminate(container, f"exited with code {container.version.number}")

    def create_and_connect(*args, **options):
        container = create(*args, **options)
        asyncio.get_running_loop().call_later(0.5, connect, container)
        return container

    engine.create = create_and_connect
    return accepted


async def restart_without_database(world, file, edited=None):
    await start(world, file)
    accepted = require_database(world)
    await world.restart("stop", edited or edit(file))
    return accepted


async def expect_version(world, number):
    replica_set = world.controllers["shop"].fleet.replica_set
    await wait_until(lambda: any(one.serving_instance for one in replica_set.all_members()), within=12)

    await world.settle()
    assert {version for _, version in running(world)} == {number}
    assert world.lb.active.services["shop"].desired.current == number


@layouts
@pytest.mark.parametrize(("delay", "versions"), [(8, {2}), (75, {2}), (1, {1, 2}), (0, {1}), (8, {1})])
@scenario
async def test_newest_version_that_the_database_accepts_serves(world, file, delay, versions):
    accepted = await restart_without_database(world, file)
    await advance_time(delay)

    accepted.update(versions)
    await expect_version(world, max(versions))


@pytest.mark.parametrize("versions", [{1}, {2}, {1, 2}])
@scenario
async def test_edit_may_change_request_settings(world, versions):
    file = LAYOUTS["three"]
    accepted = await restart_without_database(world, file, edit(file) + "compress = true\n")
    await advance_time(3)

    accepted.update(versions)
    await expect_version(world, max(versions))


@layouts
@pytest.mark.parametrize("how", ["stop", "kill"])
@scenario
async def test_edit_outlasts_a_second_restart(world, file, how):
    accepted = await restart_without_database(world, file)
    await advance_time(8)
    await world.restart(how, edit(file))
    await advance_time(8)

    accepted.add(2)
    await expect_version(world, 2)


@scenario
async def test_user_can_abort_while_no_version_starts(world):
    accepted = await restart_without_database(world, LAYOUTS["one"])
    await advance_time(8)

    await world.call("DELETE", "/shop/deploy")
    accepted.update({1, 2})
    await expect_version(world, 1)
    assert "apply --force FILE" in str(await world.admin_request("GET", "/lb/status"))


@scenario
async def test_replica_shows_the_error_of_the_edit(world):
    await restart_without_database(world, LAYOUTS["one"])
    (replica,) = world.controllers["shop"].fleet.replica_set.members()

    await wait_until(lambda: replica.down_count == 6, within=30)
    assert replica.version.number == 2
    assert "code 2; version 1 did not start either" in replica.display_reason


@scenario
async def test_another_edit_replaces_one_that_cannot_start(world):
    accepted = await restart_without_database(world, LAYOUTS["one"])
    await advance_time(8)

    accepted.add(3)
    await world.apply(edit(LAYOUTS["one"], 3))
    await expect_version(world, 3)
