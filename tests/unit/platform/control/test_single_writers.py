"""No command gives a single writer a second replica, in virtual time."""

import asyncio
import signal
import tomllib

import pytest

from loadbalancer.api.error_codes import ErrorCode
from tests.support.control.process_types import process_table, running, start, watch_containers, watch_overlap
from tests.support.control.rig import FULL_CONSENT, ServiceBackend, service_table
from tests.support.fleet.fakes import advance_time

PROCESSES = pytest.mark.parametrize("process", ["web", "worker"])


def shop(version, replicas, process="web", **options):
    if process == "web":
        return service_table(
            "shop", image=f"shop:{version}", replicas=replicas, **{"volume": "data:/data", **options}
        )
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
@pytest.mark.virtual_time
async def test_version_without_stop_first_returns_silently(world, process):
    await start(world, shop(1, 1, process))
    assert "notes" not in await scale(world, process, 2)
    await scale(world, process, 1)

    await deploy(world, shop(2, 3, process))
    assert await roll_back(world) == 0
    assert running(world)[process, 1] == 3


@pytest.mark.virtual_time
async def test_autoscaling_only_warns(world):
    await start(world, single())
    await deploy(world, shop(2, 3, target_concurrency=5, min_replicas=2, max_replicas=5))
    assert await roll_back(world) == 1
    assert world.controllers["shop"].service.desired.current == 1


@pytest.mark.virtual_time
async def test_removed_process_type_only_warns_because_it_cannot_be_scaled(world):
    await start(world, single(1, "worker"))
    await deploy(world, shop(2, 3, "worker"), shop(3, 1))
    assert await roll_back(world, version=1) == 1


@pytest.mark.virtual_time
async def test_rollback_that_keeps_the_replicas_multiplies_nothing(world):
    await start(world, single(volume=[]))
    await deploy(world, shop(1, 3, volume=[], update_order="stop-first", response_timeout=90))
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


@PROCESSES
@pytest.mark.virtual_time
async def test_rollback_is_refused_after_a_later_version_was_scaled(world, process):
    await start(world, single(1, process))
    await deploy(world, shop(2, 1, process))
    await scale(world, process, 3)
    await assert_refused(world, process)


async def assert_second_is_refused(world, method, path, body, key="update-order"):
    before = running(world)
    status, message = await world.admin_request(method, f"/lb/{path}", body)
    assert (status, world.last_error_code) == (409, ErrorCode.SINGLE_WRITER)
    assert f'set {key} to "start-first"' in message
    assert "/data" in message

    await world.settle()
    assert running(world) == before


@pytest.mark.parametrize(
    ("process", "path", "body"),
    [
        ("web", "add", {"n": 1}),
        ("web", "replicas", {"n": 1}),
        ("web", "processes/web/scale", {"replicas": 2}),
        ("web", "processes/web/scale?check=true", {"replicas": 2}),
        ("worker", "processes/worker/scale", {"replicas": 2}),
    ],
)
@pytest.mark.virtual_time
async def test_second_replica_is_refused(world, process, path, body):
    await start(world, single(1, process))
    key = "update-order" if process == "web" else "process.worker.update-order"
    await assert_second_is_refused(world, "POST", f"services/shop/{path}", body, key)


@PROCESSES
@pytest.mark.parametrize(("replicas", "status"), [(1, 409), (2, 200)])
@pytest.mark.virtual_time
async def test_configured_count_decides_after_scaling_to_zero(world, process, replicas, status):
    await start(world, shop(1, replicas, process, update_order="stop-first"))
    await scale(world, process, 0)

    path = f"/lb/services/shop/processes/{process}/scale"
    assert (await world.admin_request("POST", path, {"replicas": 2}))[0] == status
    await scale(world, process, 1)


@pytest.mark.parametrize(
    "text",
    [
        shop(1, 1),
        shop(1, 2, update_order="stop-first"),
        single(volume=[]),
        single(volume="data:/data:ro"),
        single(volume="/var/run/docker.sock:/var/run/docker.sock"),
    ],
    ids=["default order", "several", "no data", "read-only", "socket"],
)
@pytest.mark.virtual_time
async def test_any_other_service_scales(world, text):
    await start(world, text)
    await scale(world, "web", 3)
    assert running(world) == {("web", 1): 3}


@PROCESSES
@pytest.mark.parametrize("way", ["apply", "SIGHUP", "start"])
@pytest.mark.virtual_time
async def test_higher_count_needs_another_order(world, process, way):
    await start(world, single(1, process))
    text = shop(1, 2, process, update_order="stop-first")

    if way == "apply":
        status, message = await world.admin_request("PUT", "/lb/services", tomllib.loads(text))
        assert status == 409
    else:
        world.file.write_text(text)
        if way == "start":
            await world.restart("kill")
        else:
            world.lb.signal(signal.SIGHUP)
        await advance_time(5)
        message = await world.get_config_errors()
    assert "could overwrite the data of the first in /data" in message
    assert running(world)[process, 1] == 1

    await deploy(world, shop(1, 2, process, update_order="start-first"))
    assert running(world)[process, 2] == 2


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({}, "set max-replicas to 1"),
        ({"min_replicas": 0}, "set max-replicas to 1"),
        ({"min_replicas": 2}, "update-order"),
    ],
)
@pytest.mark.virtual_time
async def test_autoscaling_is_refused_unless_its_limit_is_one(world, options, advice):
    await start(world, single())
    table = tomllib.loads(single(target_concurrency=5, **options))
    status, message = await world.admin_request("PUT", "/lb/services", table)
    assert status in (400, 409)
    assert advice in message

    await deploy(world, single(target_concurrency=5, max_replicas=1))
    assert not await world.get_config_errors()


@pytest.mark.parametrize(("version", "scales"), [(1, False), (2, True)])
@pytest.mark.virtual_time
async def test_autoscaler_adds_no_replica_after_a_rollback_to_a_single_writer(world, version, scales):
    await start(world, single())
    await deploy(world, shop(2, 1, target_concurrency=1))
    if version == 1:
        await roll_back(world)

    await asyncio.gather(*(world.request("shop", seconds=10) for _ in range(6)))
    assert (running(world)["web", version] > 1) == scales


@pytest.mark.virtual_time
async def test_replicas_with_only_anonymous_volumes_may_keep_stop_first(world):
    await start(world, single(volume="/data"))
    await deploy(world, shop(1, 2, volume="/data", update_order="stop-first"))
    assert running(world) == {("web", 1): 2}


@pytest.mark.virtual_time
async def test_mistyped_process_type_is_no_single_writer(world):
    await start(world, single())
    await world.admin_request("POST", "/lb/services/shop/processes/nosuch/scale", {"replicas": 2})
    assert world.last_error_code is ErrorCode.UNKNOWN_PROCESS_TYPE


def database(replicas=1, **options):
    table = service_table("shop", image="db:1", **{"volume": "data:/data", **options})
    return table.replace('host = "shop"\n', "") + process_table("server", replicas=replicas)


@pytest.mark.parametrize(
    ("options", "status"), [({}, 409), ({"update_order": "start-first"}, 200), ({"volume": []}, 200)]
)
@pytest.mark.virtual_time
async def test_database_gets_no_second_server(world, options, status):
    await start(world, database(**options))
    path = "/lb/services/shop/processes/server/scale"
    assert (await world.admin_request("POST", path, {"replicas": 2}))[0] == status


@pytest.mark.parametrize(
    ("edited", "code"),
    [
        (database(2), ErrorCode.SINGLE_WRITER),
        (database(command="serve --verbose"), ErrorCode.CONFIRMATION_REQUIRED),
        (service_table("shop", image="db:1", volume="data:/data"), ErrorCode.CONFIRMATION_REQUIRED),
        (database(web=True, update_order="stop-first"), ErrorCode.CONFIRMATION_REQUIRED),
        (database() + process_table("copy"), ErrorCode.CONFIRMATION_REQUIRED),
        (database().replace("server", "renamed") + process_table("copy"), ErrorCode.CONFIRMATION_REQUIRED),
    ],
)
@pytest.mark.virtual_time
async def test_edit_gives_a_database_no_second_server(world, edited, code):
    await start(world, database())

    status, _ = await world.admin_request("PUT", "/lb/services", tomllib.loads(edited))
    assert (status, world.last_error_code) == (409, code)


@pytest.mark.parametrize(
    "edited",
    [
        database().replace("process.server", "process.renamed"),
        database(update_order="start-first") + process_table("other"),
    ],
)
@pytest.mark.virtual_time
async def test_renamed_or_permitted_type_needs_no_consent(world, edited):
    await start(world, database())
    await world.call("PUT", "", tomllib.loads(edited))


@pytest.mark.virtual_time
async def test_database_that_was_scaled_to_zero_returns_with_one_server(world):
    await start(world, database())
    await scale(world, "server", 0)

    status, _ = await world.admin_request("PUT", "/lb/services", tomllib.loads(database(2)))
    assert (status, world.last_error_code) == (409, ErrorCode.SINGLE_WRITER)


@pytest.mark.virtual_time
async def test_workers_that_already_share_their_data_keep_deploying(world):
    await start(world, database(3, update_order="start-first"))
    await deploy(world, database(3), database(4))
    assert running(world).total() == 4


BLOG = service_table("blog", image="blog:1")


@pytest.mark.parametrize(
    ("earlier", "edited"),
    [
        ([""], database(2)),
        ([database(), ""], database(2)),
        ([database()], database(2).replace("process.server", "process.renamed")),
        ([database(0)], database(2)),
        ([database(2, volume=[])], database(2)),
    ],
    ids=["new", "removed", "renamed", "stopped", "new data"],
)
@pytest.mark.virtual_time
async def test_type_that_does_not_run_gets_no_second_writer(world, earlier, edited):
    await start(world, BLOG + earlier[0])
    await deploy(world, *(BLOG + text for text in earlier[1:]))

    status, _ = await world.admin_request("PUT", "/lb/services", tomllib.loads(BLOG + edited))
    assert (status, world.last_error_code) == (409, ErrorCode.SINGLE_WRITER)


@pytest.mark.parametrize(
    "text",
    [database(2, update_order="start-first"), database(2, volume=[]), shop(1, 2, update_order="stop-first")],
)
@pytest.mark.virtual_time
async def test_type_that_may_share_its_data_starts_with_several_replicas(world, text):
    await start(world, BLOG)
    await deploy(world, BLOG + text)
    assert running(world).total() == 2


@pytest.fixture
def _slow_storage(monkeypatch):
    """Web replicas leave only once that is saved, whereas workers are added at once."""
    write_state = ServiceBackend.write_state

    async def write_slowly(backend, text):
        await asyncio.sleep(0.5)
        await write_state(backend, text)

    monkeypatch.setattr(ServiceBackend, "write_state", write_slowly)


@pytest.mark.usefixtures("_slow_storage")
@pytest.mark.parametrize("options", [{}, {"update_order": "stop-first", "volume": []}])
@pytest.mark.parametrize("is_web_first", [True, False])
@pytest.mark.parametrize("image", ["db:2", "bad"])
@pytest.mark.virtual_time
async def test_web_process_never_overlaps_the_worker_that_it_replaces(world, options, is_web_first, image):
    texts = [shop(1, 1, **options).replace("shop:1", "db:1"), database(**options)]
    old, new = texts if is_web_first else reversed(texts)
    await start(world, old)
    before, seen = running(world), watch_containers(world)

    await deploy(world, new.replace("db:1", image))
    if image != "bad":
        assert running(world) == {("server" if is_web_first else "web", 2): 1}
        await world.call("POST", f"/shop/rollback?consent={FULL_CONSENT}", {})
        await world.settle()

    assert running(world) == before
    assert {len(names) for names in seen} == {1}


@pytest.mark.virtual_time
async def test_command_that_no_process_would_run_is_refused(world):
    await start(world, database())
    status, message = await world.admin_request("POST", "/lb/services/shop/deploy", {"command": "serve"})
    assert (status, "nothing would run it" in message) == (400, True)
