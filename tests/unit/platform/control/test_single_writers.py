"""Neither a rollback nor `scale` multiplies a single writer unnoticed, in virtual time."""

import pytest

from loadbalancer.api.error_codes import ErrorCode
from tests.support.control.process_types import process_table, running, start, watch_overlap
from tests.support.control.rig import service_table
from tests.support.fleet.fakes import advance_time

PROCESSES = pytest.mark.parametrize("process", ["web", "worker"])


def shop(version, replicas, process="web", **options):
    if process == "web":
        return service_table("shop", image=f"shop:{version}", replicas=replicas, **options)
    return shop(version, 1) + process_table(process, replicas=replicas, **options)


def single(version=1, process="web", **options):
    return shop(version, 1, process, update_order="stop-first", **options)


async def deploy(world, *texts):
    for text in texts:
        world.file.write_text(text)
        await world.apply(text)
        await world.settle()


async def scale(world, process, count):
    return await world.call("POST", f"/shop/processes/{process}/scale", {"replicas": count})


async def roll_back(world, **body):
    """Roll back, and return the number of warnings about shared data."""
    plan = await world.call("POST", "/shop/rollback", {**body, "check": True})
    await world.call("POST", "/shop/rollback", body)
    await world.settle()
    return sum(note["code"] == "shares_data" for note in plan["notes"])


async def assert_refused(world, process="web", method="POST", path="rollback", **body):
    before = {name: controller.service.desired for name, controller in world.controllers.items()}
    status, message = await world.admin_request(method, f"/lb/services/shop/{path}", body)
    assert (status, world.last_error_code) == (409, ErrorCode.SINGLE_WRITER)
    assert f"scale shop.{process}=1" in message

    await world.settle()
    assert {name: controller.service.desired for name, controller in world.controllers.items()} == before


@PROCESSES
@pytest.mark.virtual_time
async def test_rollback_is_refused_until_one_replica_runs(world, process):
    await start(world, single(1, process))
    await deploy(world, shop(2, 3, process))
    await world.restart("kill")
    await world.settle()
    await assert_refused(world, process)
    await assert_refused(world, process, check=True)
    await assert_refused(world, process, "DELETE", "deploy")

    await scale(world, process, 1)
    watch_overlap(world, process, peaks := [])
    assert await roll_back(world) == 0
    assert max(peaks) == 1
    assert running(world)[process, 1] == 1


@pytest.mark.virtual_time
async def test_refusal_keeps_the_other_services_of_the_change(world):
    await start(world, service_table("blog", image="blog:1") + single())
    await deploy(world, service_table("blog", image="blog:2") + shop(2, 3))
    await assert_refused(world, scope="change")


@pytest.mark.virtual_time
async def test_mark_covers_the_same_code_and_outlasts_later_deployments(world):
    await start(world, single())
    await deploy(world, single(response_timeout=90), shop(2, 3), shop(3, 3))
    await assert_refused(world, version=1)
    await assert_refused(world, version=2)
    assert await roll_back(world) == 0


@PROCESSES
@pytest.mark.virtual_time
async def test_service_that_returns_with_more_replicas_is_marked(world, process):
    other = service_table("blog", image="blog:1")
    await start(world, other + single(1, process))
    await deploy(world, other, other + shop(2, 3, process))
    await assert_refused(world, process, version=1)


@PROCESSES
@pytest.mark.parametrize("replicas", [1, 5])
@pytest.mark.virtual_time
async def test_scaled_count_stays_with_a_warning(world, process, replicas):
    await start(world, single(1, process))
    assert len((await scale(world, process, 4))["notes"]) == 1
    assert "notes" not in await scale(world, process, 5)

    await deploy(world, shop(2, replicas, process))
    assert await roll_back(world) == 1
    assert running(world)[process, 1] == 5


@PROCESSES
@pytest.mark.virtual_time
async def test_version_without_stop_first_returns_silently(world, process):
    await start(world, shop(1, 1, process))
    assert "notes" not in await scale(world, process, 2)
    await scale(world, process, 1)

    await deploy(world, shop(2, 3, process))
    assert await roll_back(world) == 0
    assert running(world)[process, 1] == 3


@pytest.mark.parametrize("is_scaled_first", [False, True])
@pytest.mark.virtual_time
async def test_mark_ends_only_when_the_user_scales_that_version(world, is_scaled_first):
    await start(world, single())
    await deploy(world, shop(2, 3))
    await scale(world, "web", 1)
    await roll_back(world)

    await scale(world, "web", 2 if is_scaled_first else 1)
    await deploy(world, shop(3, 3))
    await scale(world, "web", 2)
    if is_scaled_first:
        assert await roll_back(world) == 1
    else:
        await assert_refused(world)


@pytest.mark.virtual_time
async def test_autoscaling_only_warns(world):
    await start(world, single())
    await deploy(world, shop(2, 3, target_concurrency=5, min_replicas=1, max_replicas=5))
    assert await roll_back(world) == 1
    assert world.controllers["shop"].service.desired.current == 1


@pytest.mark.virtual_time
async def test_removed_process_type_only_warns_because_it_cannot_be_scaled(world):
    await start(world, single(1, "worker"))
    await deploy(world, shop(2, 3, "worker"), shop(3, 1))
    assert await roll_back(world, version=1) == 1


@pytest.mark.virtual_time
async def test_rollback_that_keeps_the_replicas_multiplies_nothing(world):
    await start(world, single())
    await deploy(world, shop(1, 3, update_order="stop-first", response_timeout=90))
    assert not world.controllers["shop"].service.desired.single_writers
    assert await roll_back(world) == 0


@pytest.mark.virtual_time
async def test_failed_or_aborted_deployment_returns_and_marks_nothing(world):
    await start(world, single())
    await deploy(world, service_table("shop", image="bad", replicas=3))
    await world.apply(shop(2, 3, bake=60))
    await advance_time(10)
    assert await roll_back(world) == 0
    assert running(world) == {("web", 1): 1}

    await deploy(world, single(3))
    await scale(world, "web", 3)
    assert await roll_back(world) == 1


@PROCESSES
@pytest.mark.virtual_time
async def test_unedited_count_marks_nothing(world, process):
    await start(world, shop(1, 3, process, update_order="stop-first"))
    await scale(world, process, 1)
    await deploy(world, shop(2, 3, process))
    await scale(world, process, 3)
    assert await roll_back(world) == 1


@pytest.mark.virtual_time
async def test_add_warns_once(world):
    await start(world, single())
    assert len((await world.call("POST", "/shop/add", {"n": 1}))["notes"]) == 1
    assert "notes" not in await world.call("POST", "/shop/add", {"n": 1})


@PROCESSES
@pytest.mark.parametrize(
    ("replicas", "order", "warns"),
    [(1, "stop-first", True), (2, "stop-first", False), (1, "start-first", False)],
)
@pytest.mark.virtual_time
async def test_scaling_up_from_zero_warns_about_a_single_writer(world, process, replicas, order, warns):
    await start(world, shop(1, replicas, process, update_order=order))
    await scale(world, process, 0)
    assert "notes" not in await scale(world, process, 1)
    await scale(world, process, 0)
    assert ("notes" in await scale(world, process, 2)) == warns


@pytest.mark.parametrize(
    ("before", "after", "warnings"),
    [
        (single(), shop(1, 2, update_order="stop-first"), 1),
        (single(1, "worker"), shop(1, 2, "worker", update_order="stop-first"), 1),
        (single(), single(target_concurrency=5), 1),
        (single(target_concurrency=5, max_replicas=1), single(target_concurrency=5), 1),
        (shop(1, 1, target_concurrency=5), single(target_concurrency=5), 1),
        (service_table("blog"), single(target_concurrency=5), 1),
        (single(), single(2), 0),
        (single(), shop(2, 2), 0),
        (single(), shop(2, 2) + process_table("worker", update_order="stop-first"), 0),
        (single(), single(target_concurrency=5, max_replicas=1), 0),
        (single(target_concurrency=5), single(2, target_concurrency=9), 0),
        (shop(1, 2, update_order="stop-first"), shop(1, 3, update_order="stop-first"), 0),
        (single(), single() + process_table("worker", replicas=2), 0),
    ],
    ids=lambda value: "" if isinstance(value, str) else None,
)
@pytest.mark.virtual_time
async def test_edit_that_brings_a_second_writer_warns(world, before, after, warnings):
    await start(world, before)
    notes = (await world.apply(after, "?check=true"))["plan"]["notes"]
    assert sum(note["code"] == "shares_data" for note in notes) == warnings


@pytest.mark.parametrize("after", [single(target_concurrency=5), shop(1, 2, update_order="stop-first")])
@pytest.mark.virtual_time
async def test_remedy_for_a_second_writer_suits_yaml_too(world, after):
    await start(world, single())
    notes = (await world.apply(after, "?check=true"))["plan"]["notes"]
    (message,) = (note["message"] for note in notes if note["code"] == "shares_data")
    assert message.endswith("replicas to 1")


@pytest.mark.parametrize(
    ("minimum", "advice", "edit"),
    [
        (1, "set max-replicas to 1", {"target_concurrency": 5, "max_replicas": 1}),
        (2, "remove target-concurrency and min-replicas", {}),
    ],
)
@pytest.mark.virtual_time
async def test_advice_leaves_an_autoscaled_service_one_writer(world, minimum, advice, edit):
    await start(world, single())
    result = await world.apply(single(target_concurrency=5, min_replicas=minimum))
    await world.settle()
    assert any(advice in note["message"] for note in result["plan"]["notes"])

    await deploy(world, single(**edit))
    assert world.running_images() == {"shop": ["shop:1"]}
    assert not await world.get_config_errors()
