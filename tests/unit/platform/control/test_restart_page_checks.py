"""A restart with an edit compares failing pages with the old version, as a deployment does."""

from unittest import mock

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.page_check import PageResponse
from loadbalancer.platform.deploy import page_checker
from tests.support.control.rig import service_table
from tests.support.fleet.fakes import advance_time, now, wait_until

LISTED = {"check_paths": ["/orders"]}

layouts = pytest.mark.parametrize(
    "keys", [{}, {"replicas": 3}, {"update_order": "stop-first"}], ids=["one", "three", "stop-first"]
)


@pytest.fixture
def statuses():
    """Return the status of every page by version, which a test may change at any time."""
    by_version = {1: 200, 2: 200}

    async def respond(_config, instance, _request):
        await advance_time(0.1)
        return PageResponse(by_version[instance.version.number])

    with mock.patch.object(page_checker, "_request", respond):
        yield by_version


async def start(world, **keys):
    await world.start(service_table("web", **keys))
    await world.settle()


async def restart_with_edit(world, how="stop", **keys):
    await world.restart(how, service_table("web", image="web:2", **keys))


def list_routed_versions(world):
    return {upstream.version for upstream in world.lb.active.services["web"].pool.snapshot.upstreams}


@layouts
@pytest.mark.parametrize(("status", "delay"), [(500, 8), (503, 8), (503, 75)])
@pytest.mark.virtual_time
async def test_new_password_stays_while_the_database_is_late(world, statuses, keys, status, delay):
    await start(world, **LISTED, **keys)

    statuses.update({1: status, 2: status})
    await restart_with_edit(world, **LISTED, **keys)
    await advance_time(delay)
    statuses[2] = 200

    await wait_until(lambda: list_routed_versions(world) == {2}, within=5)
    await world.settle()
    assert set(world.running_images()["web"]) == {"web:2"}


@pytest.mark.smoke
@layouts
@pytest.mark.parametrize("how", ["stop", "kill"])
@pytest.mark.parametrize(("paths", "status"), [(LISTED, 500), (LISTED, 404), ({}, 500)])
@pytest.mark.virtual_time
async def test_edit_that_breaks_a_page_is_undone(world, statuses, keys, how, paths, status):
    await start(world, **paths, **keys)

    statuses[2] = status
    await restart_with_edit(world, how, **paths, **keys)
    await world.settle()

    assert set(world.running_images()["web"]) == {"web:1"}
    assert list_routed_versions(world) == {1}


@layouts
@pytest.mark.virtual_time
async def test_old_version_gets_no_request_while_its_pages_are_compared(world, statuses, keys):
    await start(world, **keys)

    statuses.update({1: 500, 2: 500})
    with mock.patch.object(
        Instance, "start_serving", autospec=True, side_effect=Instance.start_serving
    ) as spy:
        await restart_with_edit(world, **keys)
        await world.settle()

    assert world.logged(LogCode.PAGE_CHECK_COMPARING)
    assert {call.args[0].version.number for call in spy.call_args_list} == {2}


@pytest.mark.virtual_time
async def test_old_version_that_is_loading_excuses_nothing(world, statuses):
    await start(world, **LISTED)

    statuses.update({1: 503, 2: 500})
    await restart_with_edit(world, **LISTED)
    await advance_time(10)
    statuses[1] = 200
    await world.settle()

    assert world.running_images() == {"web": ["web:1"]}


@layouts
@pytest.mark.virtual_time
async def test_edit_is_deployed_after_one_failed_start_of_the_old_version(world, statuses, keys):
    await start(world, start_timeout=20, **LISTED, **keys)

    statuses[2] = 500
    world.engines["web"].never_ready = lambda container: container.version.number == 1
    await restart_with_edit(world, start_timeout=20, **LISTED, **keys)

    await wait_until(lambda: list_routed_versions(world) == {2}, within=30)
    await world.settle()
    assert set(world.running_images()["web"]) == {"web:2"}


@layouts
@pytest.mark.virtual_time
async def test_edit_stays_while_no_version_passes_a_heartbeat(world, keys):
    await start(world, start_timeout=5, **keys)

    world.engines["web"].never_ready = lambda _: True
    await restart_with_edit(world, start_timeout=5, **keys)
    await advance_time(75)

    # The database is back, and refuses the old password.
    world.engines["web"].never_ready = lambda container: container.version.number == 1

    await wait_until(lambda: list_routed_versions(world), within=50)
    await world.settle()
    assert set(world.running_images()["web"]) == {"web:2"}


@pytest.mark.parametrize("status", [200, 404])
@pytest.mark.virtual_time
async def test_old_version_does_not_start_unless_it_could_decide(world, statuses, status):
    await start(world)

    statuses[2] = status
    await restart_with_edit(world)
    await world.settle()

    assert world.running_images() == {"web": ["web:2"]}
    assert not world.logged(LogCode.PAGE_CHECK_COMPARING)


@pytest.mark.virtual_time
async def test_user_can_abort_while_the_old_version_starts(world, statuses):
    await start(world)

    statuses.update({1: 500, 2: 500})
    ready_at = now() + 15
    world.engines["web"].never_ready = lambda container: container.version.number == 1 and now() < ready_at
    await restart_with_edit(world)
    await wait_until(lambda: world.logged(LogCode.PAGE_CHECK_COMPARING), within=10)

    await world.call("DELETE", "/web/deploy")
    await world.settle()
    assert world.running_images() == {"web": ["web:1"]}
