"""A restart undoes an edit that cannot start only if the old version can. Until then, that does no work."""

import asyncio
import tomllib

import pytest

from loadbalancer.api.advice import explain_retry_at_start, explain_skip_at_start
from loadbalancer.fleet.model.replica_health import get_display_reason
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.reconfiguration import has_failed_while_serving
from tests.support.control.process_types import JOBS, process_table, running, start
from tests.support.control.rig import service_table
from tests.support.fleet.fakes import advance_time, wait_until
from tests.support.format_2 import to_format_2

LAYOUTS = {
    "one": service_table("shop"),
    "three": service_table("shop", replicas=3),
    "stop-first": service_table("shop", update_order="stop-first"),
    "worker": service_table("shop") + process_table("worker"),
}

CRON = '[service.shop.cron.report]\nschedule = "* * * * *"\ncommand = "0.1"\n'

layouts = pytest.mark.parametrize("file", LAYOUTS.values(), ids=LAYOUTS)


def edit(file, number=2):
    return file.replace("shop:1", f"shop:{number}")


def require_database(world, process=None):
    """Make each container exit at its start, unless the test has added its version to the returned set.

    With `process`, the other process types need no database.
    """
    accepted = set()
    engine = world.engines["shop"]
    create = engine.create

    def is_refused(container):
        return container.version.number not in accepted and process in (None, container.identity.process)

    def connect(container):
        if container.id in engine.running and is_refused(container):
            engine.terminate(container, f"exited with code {container.version.number}")

    def create_and_connect(*args, **options):
        container = create(*args, **options)
        asyncio.get_running_loop().call_later(0.5, connect, container)
        return container

    engine.never_ready = is_refused
    engine.create = create_and_connect
    return accepted


def watch_work(world):
    """Return the set of versions that get requests, or start a worker or a job, after the next restart."""
    versions = set()
    engine = world.engines["shop"]
    create = engine.create

    def create_and_record(*args, **options):
        container = create(*args, **options)
        if container.identity.is_worker or container.identity.is_job:
            versions.add(container.version.number)
        return container

    def watch_rotation(lb):
        def record():
            versions.update(
                upstream.version for upstream in lb.directory.services["shop"].switch.snapshot.upstreams
            )

        lb.directory.on_change.append(lambda: lb.directory.services["shop"].switch.on_change.append(record))

    engine.create = create_and_record
    world.on_launch.append(watch_rotation)
    return versions


async def restart_without_database(world, file, edited=None):
    await start(world, file)
    accepted = require_database(world)
    await world.restart("stop", edited or edit(file))
    return accepted


async def expect_version(world, number):
    replica_set = world.controllers["shop"].pool.replica_set
    await wait_until(lambda: any(one.serving_instance for one in replica_set.all_members()), within=12)

    await world.settle()
    assert {version for _, version in running(world)} == {number}
    assert world.lb.active.services["shop"].desired.current == number


@layouts
@pytest.mark.parametrize(("delay", "versions"), [(8, {2}), (75, {2}), (1, {1, 2}), (0, {1}), (8, {1})])
@pytest.mark.virtual_time
async def test_newest_version_that_the_database_accepts_serves(world, file, delay, versions):
    accepted = await restart_without_database(world, file)
    await advance_time(delay)

    accepted.update(versions)
    await expect_version(world, max(versions))


@pytest.mark.parametrize("versions", [{1}, {2}, {1, 2}])
@pytest.mark.virtual_time
async def test_edit_may_change_request_settings(world, versions):
    file = LAYOUTS["three"]
    accepted = await restart_without_database(world, file, edit(file) + "compress = true\n")
    await advance_time(3)

    accepted.update(versions)
    await expect_version(world, max(versions))


@layouts
@pytest.mark.parametrize("how", ["stop", "kill"])
@pytest.mark.virtual_time
async def test_edit_outlasts_a_second_restart(world, file, how):
    accepted = await restart_without_database(world, file)
    await advance_time(8)
    await world.restart(how, edit(file))
    await advance_time(8)

    accepted.add(2)
    await expect_version(world, 2)


@pytest.mark.virtual_time
async def test_user_can_abort_while_no_version_starts(world):
    accepted = await restart_without_database(world, LAYOUTS["one"])
    await advance_time(8)

    await world.call("DELETE", "/shop/deploy")
    accepted.update({1, 2})
    await expect_version(world, 1)
    assert "apply --force" in str(await world.admin_request("GET", "/lb/status"))


@pytest.mark.virtual_time
async def test_replica_shows_the_error_of_the_edit(world):
    await restart_without_database(world, LAYOUTS["one"])
    (replica,) = world.controllers["shop"].pool.replica_set.members()

    await wait_until(lambda: replica.down_count == 6, within=30)
    assert replica.version.number == 2
    assert "code 2; version 1 did not start either" in get_display_reason(replica)


@pytest.mark.virtual_time
async def test_another_edit_replaces_one_that_cannot_start(world):
    accepted = await restart_without_database(world, LAYOUTS["one"])
    await advance_time(8)

    accepted.add(3)
    await world.apply(edit(LAYOUTS["one"], 3))
    await expect_version(world, 3)


@layouts
@pytest.mark.parametrize("second_restart", [None, "kill"])
@pytest.mark.virtual_time
async def test_old_version_does_no_work_in_a_comparison(world, file, second_restart):
    await start(world, file + CRON)
    accepted = require_database(world)
    working = watch_work(world)
    await world.restart("stop", edit(file) + CRON)
    await advance_time(60)

    await wait_until(lambda: not running(world)["web", 1], within=30)
    await wait_until(lambda: running(world)["web", 1], within=30)
    accepted.update({1, 2})
    if second_restart:
        await world.restart(second_restart)

    await expect_version(world, 2)
    assert working == {2}


@pytest.mark.virtual_time
async def test_old_version_does_no_work_during_a_migration(world):
    await start(world, LAYOUTS["worker"] + CRON)
    working = watch_work(world)

    await world.restart("stop", service_table("shop", image="shop:2", release_command="70") + CRON)
    status, _ = await world.admin_request("POST", "/lb/services/shop/cron/report/run")
    assert status == 409

    await world.settle()
    assert working == {2}


@pytest.mark.parametrize("number", [2, 3], ids=["same", "corrected"])
@pytest.mark.virtual_time
async def test_old_version_does_no_work_in_a_second_attempt(world, number):
    accepted = await restart_without_database(world, LAYOUTS["worker"])
    accepted.add(1)
    await expect_version(world, 1)

    accepted.add(3)
    working = watch_work(world)
    await world.restart("stop", edit(LAYOUTS["worker"], number))
    await expect_version(world, 3)
    assert working == {3}


@pytest.mark.parametrize("file", [LAYOUTS["worker"], JOBS], ids=["web", "only-worker"])
@pytest.mark.parametrize("versions", [set(), {1}])
@pytest.mark.virtual_time
async def test_edit_stays_although_its_worker_cannot_start(world, file, versions):
    await start(world, file + CRON)
    accepted = require_database(world, "worker")
    accepted.update(versions)
    working = watch_work(world)

    await world.restart("stop", edit(file) + CRON)
    await world.settle()
    await world.call("POST", "/shop/cron/report/run")
    await advance_time(1)
    assert working == {2}

    _, status = await world.admin_request("GET", "/lb/status")
    (problem,) = status["problems"]
    assert problem["replica"] == "shop-worker-1"
    assert "rollback" in problem["remedy"]

    accepted.add(1)
    await world.call("POST", "/shop/rollback", {})
    await expect_version(world, 1)


@pytest.mark.parametrize(("process", "version"), [("web", 1), ("worker", 2)])
@pytest.mark.virtual_time
async def test_worker_that_never_stopped_follows_the_result(world, process, version):
    file = service_table("shop") + process_table("worker", replicas=2)
    await start(world, file)
    require_database(world, process).add(1)

    await world.lb.kill()
    engine = world.engines["shop"]
    (web,) = (one for one in engine.running.values() if not one.identity.is_worker)
    engine.terminate(web, "it was stopped")
    await world.start(edit(file))

    await expect_version(world, version)
    assert running(world)["worker", 1] == (2 if version == 1 else 0)


@pytest.mark.virtual_time
async def test_reboot_does_not_pass_an_edit_whose_worker_has_failed_before(world):
    await start(world, LAYOUTS["worker"])
    require_database(world, "worker").add(1)
    await world.apply(edit(LAYOUTS["worker"]))
    await world.settle()

    await world.restart("reboot", edit(LAYOUTS["worker"]))
    await expect_version(world, 1)


@pytest.mark.virtual_time
async def test_old_version_does_no_work_when_a_restart_repeats_the_failed_migration_of_a_restart(world):
    await start(world, LAYOUTS["one"])
    accepted = require_database(world)
    accepted.add(1)
    edited = service_table("shop", image="shop:2", release_command="5")
    await world.restart("stop", edited)
    await expect_version(world, 1)

    accepted.add(3)
    working = watch_work(world)
    await world.restart("stop", edited)
    await expect_version(world, 3)
    assert working == {3}


async def fail_in_canary(world, file):
    """Apply `file`, and let the first new replica of `shop` exit once it is in rotation."""
    world.send("PUT", "/lb/services", tomllib.loads(file), [])
    pool = world.controllers["shop"].pool
    await wait_until(lambda: any(one.version == 2 for one in pool.snapshot.upstreams), within=30)

    engine = world.engines["shop"]
    canary = next(
        one for one in engine.running.values() if one.version.number == 2 and not one.identity.is_job
    )
    engine.terminate(canary, "exited with code 1")
    await expect_version(world, 1)


async def expect_warning(world, warning):
    assert (await world.call("GET", "/shop/change"))["next_start"] == warning

    _, status = await world.admin_request("GET", "/lb/status")
    assert any(warning in problem["remedy"] for problem in status["problems"])


@pytest.mark.parametrize("options", [{"release_command": "30"}, {}], ids=["release", "start"])
@pytest.mark.parametrize("how", ["stop", "reboot"])
@pytest.mark.virtual_time
async def test_old_version_does_no_work_when_a_start_repeats_a_failed_apply(world, how, options):
    await start(world, LAYOUTS["one"])
    accepted = require_database(world)
    accepted.add(1)
    edited = service_table("shop", image="shop:2", **options)
    await world.apply(edited)
    await expect_version(world, 1)
    await expect_warning(world, explain_retry_at_start(None))

    # The second restart interrupts the release command of the first.
    accepted.update(range(3, 6))
    working = watch_work(world)
    for _ in range(2):
        await world.restart(how, edited)
        await advance_time(5)

    await world.settle()
    assert world.running_images() == {"shop": ["shop:2"]}
    assert 1 not in working


@layouts
@pytest.mark.parametrize("version", [3, 1], ids=["repaired", "broken"])
@pytest.mark.parametrize("how", ["stop", "reboot"])
@pytest.mark.virtual_time
async def test_start_continues_an_interrupted_second_attempt_as_a_cold_start(world, how, version, file):
    await start(world, file)
    accepted = require_database(world)
    accepted.add(1)
    await world.apply(edit(file))
    await expect_version(world, 1)

    world.send("PUT", "/lb/services", tomllib.loads(edit(file)), [])
    engine = world.engines["shop"]
    await wait_until(lambda: any(one.version.number == 3 for one in engine.running.values()), within=30)

    working = watch_work(world)
    world.on_launch.append(lambda _: accepted.add(version))
    await world.restart(how, edit(file))
    await expect_version(world, version)
    assert (1 in working) is (version == 1)


@pytest.mark.parametrize("how", ["kill", "takeover"])
@pytest.mark.virtual_time
async def test_start_repeats_no_failed_apply_beside_replicas_that_have_survived(world, how):
    await start(world, LAYOUTS["one"])
    require_database(world).update({1, 3})
    await world.apply(edit(LAYOUTS["one"]))
    await expect_version(world, 1)

    await world.restart(how, edit(LAYOUTS["one"]))
    await expect_version(world, 1)

    await world.apply(edit(LAYOUTS["one"]))
    await expect_version(world, 3)


@pytest.mark.parametrize("further_edit", ["", "keep-versions = 7\n"], ids=["same", "edited"])
@pytest.mark.parametrize("how", ["stop", "reboot"])
@pytest.mark.virtual_time
async def test_start_gives_a_rejected_version_no_visitor(world, how, further_edit):
    await start(world, LAYOUTS["three"])
    edited = edit(LAYOUTS["three"])
    await fail_in_canary(world, edited)

    working = watch_work(world)
    for _ in range(2):
        await world.restart(how, edited + further_edit)
        await expect_version(world, 1)
        await expect_warning(world, explain_skip_at_start())
    assert working == {1}

    await world.apply(edited)
    await expect_version(world, 3)


@pytest.mark.virtual_time
async def test_rejection_outlasts_an_attempt_that_fails_sooner(world):
    await start(world, LAYOUTS["three"])
    edited = edit(LAYOUTS["three"])
    await fail_in_canary(world, edited)

    require_database(world).update({1, 4})
    await world.apply(edited)
    await expect_version(world, 1)

    await world.restart("reboot", edited)
    await expect_version(world, 1)


@pytest.mark.parametrize("number", [1, 3], ids=["undone", "corrected"])
@pytest.mark.virtual_time
async def test_start_applies_the_edit_that_follows_a_rejected_one(world, number):
    await start(world, LAYOUTS["three"])
    await fail_in_canary(world, edit(LAYOUTS["three"]))

    # A start merges only what differs from the file that it has read last.
    await world.restart("stop", edit(LAYOUTS["three"]))
    await world.restart("stop", edit(LAYOUTS["three"], number))
    await expect_version(world, number)
    assert (await world.call("GET", "/shop/change"))["stage"] == "done"


@pytest.mark.virtual_time
async def test_start_repeats_no_part_of_a_change_that_has_served_in_one_service(world):
    await start(world, LAYOUTS["three"] + service_table("api"))
    edited = edit(LAYOUTS["three"]) + service_table("api", image="api:2", release_command="20")
    world.file.write_text(edited)
    await fail_in_canary(world, edited)

    await world.restart("reboot", edited)
    await expect_version(world, 1)
    assert world.controllers["api"].service.desired.last_version == 2
    assert world.running_images()["api"] == ["api:1"]


@pytest.mark.parametrize(
    ("cause", "has_served"),
    [("preparation_failed", False), ("other_service_failed", False), ("error_rate", True)],
)
@pytest.mark.virtual_time
async def test_cause_decides_for_a_record_of_an_earlier_release(world, cause, has_served):
    await start(world, LAYOUTS["three"])
    await fail_in_canary(world, edit(LAYOUTS["three"]))

    stored = to_format_2(world.controllers["shop"].service.desired.serialize())
    del stored["change"]["has_served"]
    stored["deployments"][-1]["cause"] = cause

    desired = DesiredService.from_document(stored)
    assert has_failed_while_serving(desired, desired.change.spec) is has_served


@pytest.mark.parametrize(("migration", "version"), [("1", 2), ("30", 1)], ids=["served", "not-served"])
@pytest.mark.virtual_time
async def test_failure_of_another_service_undoes_no_edit_that_has_served(world, migration, version):
    await start(world, service_table("shop") + service_table("api"))

    shop = service_table("shop", image="shop:2", release_command=migration)
    await world.restart("stop", shop + service_table("api", image="bad:2", release_command="10"))
    await world.settle()

    assert world.running_images() == {"shop": [f"shop:{version}"], "api": ["api:1"]}
    assert (await world.call("GET", "/api/change"))["next_start"] == explain_retry_at_start(None)


@pytest.mark.virtual_time
async def test_status_names_the_service_that_has_kept_an_edit_until_the_other_has_it(world):
    async def list_troubled():
        _, report = await world.admin_request("GET", "/lb/status")
        return sorted(name for problem in report["problems"] for name in problem["services"])

    await start(world, service_table("shop") + service_table("api"))
    shop = service_table("shop", image="shop:2")
    await world.restart("stop", shop + service_table("api", image="bad:2", release_command="10"))
    await world.settle()
    assert await list_troubled() == ["api", "shop"]

    await world.apply(shop + service_table("api", image="api:2"))
    await world.settle()
    assert await list_troubled() == []


@pytest.mark.parametrize("number", [2, 3], ids=["same", "broken"])
@pytest.mark.virtual_time
async def test_second_restart_undoes_no_edit_that_has_served(world, number):
    shop = service_table("shop")
    await start(world, shop + service_table("api"))
    working = watch_work(world)

    # The slow service keeps the deployment open.
    slow = service_table("api", image="api:2", release_command="30")
    await world.restart("stop", edit(shop) + slow)
    await wait_until(lambda: working, within=10)
    await advance_time(1)

    accepted = require_database(world)
    accepted.add(1)
    await world.restart("reboot", edit(shop, number) + slow)
    await advance_time(8)

    accepted.add(2)
    await world.settle()
    await expect_version(world, 2)
    assert working == {2}
