"""`max-memory-restart` on a whole control plane, in virtual time."""

import tomllib
from pathlib import PurePath
from unittest.mock import AsyncMock

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.artifacts.folders.file_kinds import FileKind
from loadbalancer.fleet.member_list_announcer import MemberListClient
from loadbalancer.fleet.model.container_data import ContainerData, WrittenFile
from loadbalancer.fleet.rules.exit_reasons import describe_container_exit
from tests.support.control.memory import Memory, get_id, list_problems, list_restarts, shop
from tests.support.control.process_types import process_table, start, watch_overlap
from tests.support.control.rig import service_table
from tests.support.fleet.fakes import advance_time


@pytest.fixture
def memory(monkeypatch):
    return Memory(monkeypatch)


async def assert_warned(world, code):
    (logged,) = world.logged(code)
    assert [(found["level"], found["title"]) for found in await list_problems(world)] == [
        ("warn", logged["event"])
    ]


@pytest.mark.virtual_time
async def test_nothing_is_sampled_by_default(world, memory):
    await start(world, service_table("shop"))
    await advance_time(30)
    assert not memory.first_read_at


@pytest.mark.smoke
@pytest.mark.virtual_time
async def test_largest_replica_is_restarted_first_and_alone(world, memory):
    await start(world, shop(replicas=4))
    watch_overlap(world, "web", peaks := [])
    for number, size in enumerate((110, 130, 100, 120), 1):
        memory.grow(world, f"shop-{number}", size)
    await advance_time(30)

    assert list_restarts(world) == ["shop-2", "shop-4", "shop-1"]
    assert max(peaks) == 5
    assert not await list_problems(world)

    replica = (await world.call("GET", "/shop/replicas"))["replicas"][1]
    assert replica["restarts"] == 0
    assert "130m" in replica["reason"]
    assert "100m" in replica["reason"]
    assert world.controllers["shop"].pool.describe_gauges().memory["shop-2"] == 50 << 20


@pytest.mark.virtual_time
async def test_fast_leak_is_restarted_again_and_again(world, memory):
    memory.by_age = lambda age: 70 + 2 * age
    await start(world, shop())
    await advance_time(120)
    assert len(list_restarts(world)) >= 4
    assert not world.logged(LogCode.MEMORY_LIMIT_TOO_LOW)


@pytest.mark.parametrize("remedy", [{"max_memory_restart": "300m"}, {"image": "shop:2"}])
@pytest.mark.virtual_time
async def test_slow_warm_up_that_looks_like_a_leak_is_reported(world, memory, remedy):
    memory.by_age = lambda age: min(50 + 5 * age, 200)
    await start(world, shop())
    await advance_time(120)
    await assert_warned(world, LogCode.MEMORY_RESTARTS_FREQUENT)

    memory.by_age = lambda age: 50
    await world.apply(shop(**remedy))
    await world.settle()
    assert not await list_problems(world)


@pytest.mark.virtual_time
async def test_slow_leak_causes_no_warning(world, memory):
    memory.by_age = lambda age: 50 + age / 2
    await start(world, shop())
    await advance_time(240)
    assert len(list_restarts(world)) == 2
    assert not await list_problems(world)


@pytest.mark.virtual_time
async def test_limit_below_the_first_size_only_warns(world, memory):
    memory.by_age = lambda age: 120 + age
    await start(world, shop(replicas=2))
    await advance_time(120)
    assert not list_restarts(world)
    await assert_warned(world, LogCode.MEMORY_LIMIT_TOO_LOW)

    await world.apply(shop(replicas=2, max_memory_restart="1g"))
    await world.settle()
    assert not await list_problems(world)


@pytest.mark.virtual_time
async def test_warm_up_beyond_the_limit_causes_no_loop(world, memory):
    memory.by_age = lambda age: 50 if age < 8 else 150
    await start(world, shop())
    await advance_time(200)
    assert list_restarts(world) == ["shop-1"]
    await assert_warned(world, LogCode.MEMORY_LIMIT_TOO_LOW)


@pytest.mark.parametrize(("first_size", "restarts"), [(50, 3), (120, 1)])
@pytest.mark.virtual_time
async def test_one_restart_shows_whether_adopted_replicas_have_leaked(world, memory, first_size, restarts):
    memory.by_age = lambda age: first_size
    await start(world, shop(replicas=3))
    for number in (1, 2, 3):
        memory.grow(world, f"shop-{number}", 130)

    await world.restart("takeover")
    await advance_time(100)
    assert len(list_restarts(world)) == restarts


@pytest.mark.virtual_time
async def test_old_instance_stays_until_a_successor_can_start(world, memory):
    world.is_bad_image_fixed = True
    await start(world, shop(image="bad:1"))
    world.is_bad_image_fixed = False
    memory.grow(world, "shop-1", 130)
    await advance_time(80)

    assert get_id(world, "shop-1") in memory.sizes
    assert len(world.logged(LogCode.REPLACEMENT_FAILED)) == 2
    await assert_warned(world, LogCode.MEMORY_RESTART_FAILED)

    world.is_bad_image_fixed = True
    await advance_time(40)
    assert list_restarts(world) == ["shop-1"]
    assert not await list_problems(world)


@pytest.mark.virtual_time
async def test_restart_waits_for_a_deployment_and_a_backup(world, memory):
    await start(world, shop())
    await world.apply(shop(image="bad:2", release_command="40"))
    memory.grow(world, "shop-1", 130)
    await advance_time(30)
    with world.controllers["shop"].memory_restarts.postpone():
        await world.settle()
        await advance_time(30)
    assert not list_restarts(world)

    await advance_time(10)
    assert list_restarts(world) == ["shop-1"]


@pytest.mark.virtual_time
async def test_crash_loop_of_a_worker_delays_no_web_replica(world, memory):
    await start(world, shop() + process_table("worker", health_command="check", start_timeout=5))
    world.unhealthy.add("shop-worker-1")
    await advance_time(60)
    memory.grow(world, "shop-1", 130)
    await advance_time(15)
    assert list_restarts(world) == ["shop-1"]


@pytest.mark.virtual_time
async def test_workers_inherit_or_override_the_limit(world, memory):
    tables = process_table("beat", update_order="stop-first") + process_table("free", max_memory_restart="0")
    await start(world, shop() + tables + process_table("big", max_memory_restart="200m"))
    await advance_time(5)
    watch_overlap(world, "beat", peaks := [])
    for name in ("beat", "free", "big"):
        memory.grow(world, f"shop-{name}-1", 150)
    await advance_time(30)
    assert (list_restarts(world), peaks) == (["shop-beat-1"], [1])


@pytest.mark.virtual_time
async def test_limit_of_a_worker_is_no_part_of_a_version(world, memory):
    await start(world, service_table("shop") + process_table("worker"))
    for options in ({}, {"max_memory_restart": "100m"}):
        await world.apply(service_table("shop", image="shop:2") + process_table("worker", **options))
        await world.settle()
    assert world.controllers["shop"].pool.version.number == 2

    await world.call("POST", "/shop/rollback", {"version": 1})
    await world.settle()
    await world.restart("takeover")
    await advance_time(15)
    memory.grow(world, "shop-worker-1", 130)
    await advance_time(20)
    assert list_restarts(world) == ["shop-worker-1"]


@pytest.mark.parametrize(
    "found",
    [
        ContainerData(
            "shop-1", [WrittenFile(PurePath("/data/shop.db"), FileKind.DATABASE, PurePath("/data"))]
        ),
        ContainerData("shop-1", [WrittenFile(PurePath("/app/orders"), FileKind.UNKNOWN, None)]),
        ContainerData("shop-1", problem="the engine does not respond"),
    ],
)
@pytest.mark.virtual_time
async def test_container_that_may_have_data_is_kept(world, memory, found):
    await start(world, shop())
    world.lb.backends["shop"].inspect_files = AsyncMock(return_value=found)
    memory.grow(world, "shop-1", 130)
    await advance_time(60)
    assert not list_restarts(world)
    await assert_warned(world, LogCode.MEMORY_RESTART_REFUSED)


@pytest.mark.virtual_time
async def test_declaring_files_disposable_ends_the_refusal_at_once(world, memory):
    async def inspect_files(instance, rules):
        file = WrittenFile(PurePath("/app/log.txt"), FileKind.UNKNOWN, None)
        return ContainerData("shop-1", [] if rules.disposable else [file])

    await start(world, shop())
    world.lb.backends["shop"].inspect_files = inspect_files
    memory.grow(world, "shop-1", 130)
    await advance_time(250)
    assert not list_restarts(world)

    await world.apply(shop(disposable=["/app/log.txt"]))
    await advance_time(10)
    assert list_restarts(world) == ["shop-1"]
    assert not await list_problems(world)


@pytest.mark.virtual_time
async def test_only_copy_of_replicated_state_is_kept(world, memory, monkeypatch):
    monkeypatch.setattr(MemberListClient, "send", AsyncMock(return_value=None))
    await start(world, shop(members_path="/members"))
    memory.grow(world, "shop-1", 130)
    await advance_time(20)
    assert not list_restarts(world)
    await assert_warned(world, LogCode.MEMORY_RESTART_REFUSED)


@pytest.mark.virtual_time
async def test_replica_that_cannot_be_measured_is_reported(world, memory):
    memory.by_age = lambda age: None
    await start(world, shop())
    await advance_time(20)
    await assert_warned(world, LogCode.MEMORY_NOT_MEASURED)


@pytest.mark.virtual_time
async def test_rollback_to_less_memory_is_reported(world, memory):
    await start(world, service_table("shop", memory="80m"))
    await world.apply(shop(memory="200m"))
    await world.settle()
    assert not world.logged(LogCode.MEMORY_LIMIT_TOO_HIGH)

    await world.call("POST", "/shop/rollback", {"version": 1})
    await world.settle()
    await advance_time(10)
    await assert_warned(world, LogCode.MEMORY_LIMIT_TOO_HIGH)


@pytest.mark.parametrize(
    "text",
    [
        shop(memory="100m"),
        shop() + process_table("worker", memory="90m"),
        shop(memory="200m") + process_table("worker", max_memory_restart="1g"),
        '[service.shop]\nupstream = ["http://127.0.0.1:1"]\nmax-memory-restart = "100m"',
    ],
)
@pytest.mark.virtual_time
async def test_limit_that_cannot_work_is_refused(world, text):
    await start(world, service_table("shop"))
    status, message = await world.admin_request("PUT", "/lb/services", tomllib.loads(text))
    assert (status, world.last_error_code) == (400, ErrorCode.CONFLICTING_OPTIONS)
    assert "max-memory-restart" in message


@pytest.mark.virtual_time
async def test_kill_for_lack_of_memory_names_the_option(world):
    await start(world, service_table("shop"))
    engine = world.engines["shop"]
    engine.terminate(engine.containers[get_id(world, "shop-1")], describe_container_exit(137, True, 0))
    await advance_time(5)
    assert "max-memory-restart" in world.logged(LogCode.REPLICA_DOWN)[0]["reason"]
