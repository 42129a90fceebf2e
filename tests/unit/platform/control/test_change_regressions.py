"""Corner cases of changes and rollbacks that the random sequences of `test_change_model` rarely reach."""

from unittest import mock

import pytest

from loadbalancer.fleet.rules.page_check import PageResponse
from loadbalancer.platform.control.group_members import observe_member
from loadbalancer.platform.deploy import page_checker
from loadbalancer.platform.plan.routes import RouteClaim, assign_routes
from tests.support.control.change_keys import WORKER
from tests.support.control.change_machine import make_table, run_machine
from tests.support.control.change_model import WORKER_COUNT
from tests.support.control.change_stages import Stage
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import wait_until


@pytest.mark.smoke
@pytest.mark.virtual_time
async def test_moved_host_has_no_gap_when_its_new_service_fails(world: ControlPlaneRig) -> None:
    async with run_machine(world, "image", ["api", "web"], is_project=True) as machine:
        machine.move_host("www", "api")
        await machine.change()

        machine.move_host("www", "web")
        machine.build("api")
        machine.build("web")
        await machine.change("up", "web", Stage.BAKE, fails=True)


@pytest.mark.parametrize(("giver", "receiver"), [("api", "web"), ("web", "api")])
@pytest.mark.virtual_time
async def test_moved_host_has_no_gap_in_a_rollback(world: ControlPlaneRig, giver: str, receiver: str) -> None:
    async with run_machine(world, "image", ["api", "web"], is_project=True) as machine:
        for owner in (giver, receiver):
            machine.move_host("www", owner)
            await machine.change()

        await machine.roll_back("web")


@pytest.mark.virtual_time
async def test_host_returns_to_a_database_that_stays(world: ControlPlaneRig) -> None:
    async with run_machine(world, "image", ["db", "web"], is_project=True) as machine:
        machine.move_host("www", "db")
        await machine.change()

        machine.move_host("www", "web")
        machine.build("db")
        machine.build("web")
        machine.stages.follow("web", Stage.BAKE)
        machine.send_without_waiting("up")
        await world.settle()
        assert world.running_images() == {"db": ["db:2"], "web": ["web:1"]}
        assert await world.request("www") == "db"

        await world.restart("kill")
        assert await world.request("www") == "db"


@pytest.mark.virtual_time
async def test_database_that_starts_in_its_new_version_is_not_downgraded(world: ControlPlaneRig) -> None:
    async with run_machine(world, "image", ["db", "web"], is_project=False) as machine:
        machine.build("db")
        machine.build("web")
        await machine.change("stop", "web", Stage.PULL, fails=True)

        assert world.running_images() == {"db": ["db:2"], "web": ["web:1"]}


@pytest.mark.virtual_time
async def test_redirect_returns_with_its_host(world: ControlPlaneRig) -> None:
    async with run_machine(world, "image", ["web"], is_project=False) as machine:
        machine.edit("web", ["redirect_host"])
        await machine.change()
        await machine.roll_back("web")

        machine.edit("web", ["host"])
        await machine.change()

        assert world.lb.directory.services["web"].service.settings.redirect_host == ("old.web",)


@pytest.mark.virtual_time
async def test_workers_that_scale_up_from_zero_can_fail_their_change(world: ControlPlaneRig) -> None:
    async with run_machine(world, "image", ["web"], is_project=True) as machine:
        machine.set_table("web", {**machine.file["web"], "process": WORKER, WORKER_COUNT: 0})
        await machine.change()

        machine.build("web", Stage.WORKER)
        await machine.change("up", "web", Stage.WORKER, fails=True)
        assert world.running_images() == {"web": ["web:1"]}

        await machine.change()
        assert world.running_images() == {"web": ["web:2"] * 3}


@pytest.mark.virtual_time
async def test_rollback_brings_back_a_control_that_an_earlier_rollback_kept(world: ControlPlaneRig) -> None:
    async with run_machine(world, "image", ["web"], is_project=True) as machine:
        unprotected = machine.file["web"]
        machine.set_table("web", {**unprotected, "allow": ["10.0.0.1/32"]})
        await machine.change()
        await machine.roll_back("web")

        machine.set_table("web", unprotected)
        await machine.change()
        await machine.roll_back("web")

        assert world.lb.directory.services["web"].service.settings.allow == ("10.0.0.1/32",)


@pytest.mark.virtual_time
async def test_failing_page_does_not_pass_because_a_restart_stopped_the_old_version(
    world: ControlPlaneRig,
) -> None:
    async with run_machine(world, "image", ["web"], is_project=True) as machine:
        # With other settings, the new version starts in place of the old one, and not after it.
        machine.set_table("web", {**machine.file["web"], "private": ["/in"]})
        machine.build("web", Stage.PAGE_CHECK)
        await machine.change("up", "web", Stage.PAGE_CHECK, fails=True, by="stop")

        assert world.running_images() == {"web": ["web:1"]}


@pytest.mark.virtual_time
async def test_rollback_right_after_a_failure_leaves_the_database(world: ControlPlaneRig) -> None:
    async with run_machine(world, "image", ["db", "web"], is_project=True) as machine:
        machine.build("db")
        machine.build("web")
        machine.stages.follow("web", Stage.BAKE)
        machine.send_without_waiting("up")
        await wait_until(lambda: observe_member(world.controllers["web"]).stage.name == "FAILED", within=30)

        result = await world.call("POST", "/web/rollback", {"scope": "project"})
        await world.settle()

        assert result["has_failed"]
        assert world.running_images() == {"db": ["db:2"], "web": ["web:1"]}
        assert (await world.call("POST", "/web/rollback", {"scope": "project"}))["kept"] == ["db"]


@pytest.mark.parametrize("stage", [Stage.RELEASE, Stage.START, Stage.WORKER])
@pytest.mark.virtual_time
async def test_failed_up_after_down_leaves_nothing_running(world: ControlPlaneRig, stage: Stage) -> None:
    async with run_machine(world, "image", ["api", "web"], is_project=True) as machine:
        machine.build("web", stage)
        machine.stages.follow("web", stage)
        await world.admin_request("DELETE", "/lb/projects/shop?services=api,web")

        await world.admin_request("PUT", "/lb/projects/shop", machine.writer.make_request(machine.file))
        await world.settle()
        assert machine.stages.has_struck
        assert world.running_images() == {}

        await world.restart("kill")
        await world.settle()
        assert world.running_images() == {}


@pytest.mark.slow
@pytest.mark.parametrize("host", ["www", "new"])
@pytest.mark.parametrize("failing", ["", "web", "added"])
@pytest.mark.virtual_time
async def test_added_service_is_undone_with_its_change(
    world: ControlPlaneRig, failing: str, host: str
) -> None:
    async with run_machine(world, "image", ["web"], is_project=True) as machine:
        machine.move_host("www", "web")
        await machine.change()
        before = machine.file

        machine.set_table("added", make_table("added", "image"))
        machine.move_host(host, "added")
        machine.build("web")
        machine.observer.permit(before, machine.file)
        machine.stages.follow(failing, Stage.BAKE if failing == "web" else Stage.START)
        machine.send_without_waiting("up")
        await world.settle()

        if not failing:
            machine.observer.check(machine.file)
            await world.call("POST", "/web/rollback", {"scope": "project"})
            await world.settle()

        machine.observer.check(before)
        assert world.running_images() == {"web": ["web:1"]}


@pytest.mark.virtual_time
async def test_rollback_of_one_service_aborts_its_whole_change(world: ControlPlaneRig) -> None:
    async with run_machine(world, "image", ["api", "web"], is_project=True) as machine:
        machine.move_host("www", "api")
        await machine.change()
        before = machine.file

        machine.move_host("www", "web")
        for name in before:
            machine.edit(name, ["replicas", "keep_versions", "compress"])
            machine.build(name)
        machine.observer.permit(before, machine.file)
        machine.stages.follow("web")
        machine.send_without_waiting("up")
        await wait_until(lambda: Stage.BAKE in machine.stages.reached, within=30)

        await world.call("POST", "/web/rollback", {"scope": "service"})
        await world.settle()
        machine.observer.check(before)

        await world.restart("kill")
        await world.settle()
        machine.observer.check(before)


@pytest.mark.parametrize("how", ["stop", "kill"])
@pytest.mark.virtual_time
async def test_listed_page_fails_a_change_that_a_start_begins(world, how):
    async with run_machine(world, "image", ["web"], is_project=False) as machine:
        machine.edit("web", ["compress"])
        machine.build("web", Stage.PAGE_CHECK)
        await machine.change(how, "web", Stage.PAGE_CHECK, fails=True)

        assert world.running_images() == {"web": ["web:1"]}


@pytest.mark.virtual_time
async def test_program_whose_root_always_fails_gets_new_options_at_a_start(world):
    await world.start(service_table("web"))
    await world.settle()

    with mock.patch.object(page_checker, "request_page", return_value=PageResponse(500)):
        await world.restart("stop", service_table("web", image="web:2", compress=True))
        await world.settle()
    assert world.running_images() == {"web": ["web:2"]}


@pytest.mark.virtual_time
async def test_retry_at_a_start_changes_together_with_the_new_edits(world):
    async with run_machine(world, "image", ["api", "web"], is_project=False) as machine:
        machine.build("web")
        await machine.change("apply", "web", Stage.START, fails=True)

        machine.build("api")
        await machine.change("kill", "web", Stage.START, fails=True)
        assert world.running_images() == {"api": ["api:1"], "web": ["web:1"]}


@pytest.mark.virtual_time
async def test_failed_apply_of_another_file_blocks_no_edit_at_a_start(world):
    world.engines["web"].never_ready = lambda container: container.version.image == "web:2"
    await world.start(service_table("api") + service_table("web"))
    await world.apply(service_table("api") + service_table("web", image="web:2"))
    await world.settle()

    await world.restart("kill", service_table("api", image="api:2") + service_table("web"))
    await world.settle()
    assert world.running_images() == {"api": ["api:2"], "web": ["web:1"]}


@pytest.mark.virtual_time
async def test_database_whose_container_is_being_created_is_not_downgraded(world):
    async with run_machine(world, "image", ["db", "web"], is_project=True) as machine:
        world.lb.backends["db"].start_time = 2
        machine.build("db")
        machine.build("web")
        await machine.change("up", "web", Stage.START, fails=True)

        assert world.running_images() == {"db": ["db:2"], "web": ["web:1"]}


@pytest.mark.parametrize(("configured", "is_kept"), [([("www", "")], True), ([], False)])
def test_returning_service_keeps_a_route_whose_move_has_failed(configured, is_kept):
    routes = [("www", "")]
    claims = {"api": RouteClaim(held=routes, awaited=routes), "web": RouteClaim(configured=configured)}
    assert assign_routes(claims) == {"api": routes * is_kept, "web": []}


@pytest.mark.parametrize(("body", "bake"), [({}, 30), ({"bake": 10}, 10), ({"bake": 0}, 0)])
@pytest.mark.virtual_time
async def test_deploy_has_the_pace_of_its_service_unless_it_names_one(world, body, bake):
    await world.start(service_table("web", bake=30, canary=50, batch=2))
    await world.settle()

    await world.call("POST", "/web/deploy", body)

    record = world.lb.active.services["web"].desired.latest
    assert (record.bake, record.canary, record.batch) == (bake, 50, 2)


@pytest.mark.parametrize("count", [0, 2])
@pytest.mark.virtual_time
async def test_rollback_brings_a_removed_process_type_back_with_its_count(world, count):
    async with run_machine(world, "image", ["web"], is_project=True) as machine:
        without_workers = machine.file["web"]
        with_workers = {**without_workers, "process": {"worker": {"command": "work"}}}
        for table in ({**with_workers, "workers": count}, without_workers):
            machine.set_table("web", table)
            await machine.change("up")

        await machine.roll_back("web")
        assert len(world.controllers["web"].pool.replica_set.workers) == count

        machine.set_table("web", with_workers)
        await machine.change("up")
        assert len(world.controllers["web"].pool.replica_set.workers) == 1
