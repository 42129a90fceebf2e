"""A change that lowers `replicas` gives its version to no more replicas than that, in virtual time."""

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import ConflictError
from tests.support.control.process_types import process_table, running, start
from tests.support.control.rig import ServiceBackend, service_table
from tests.support.fleet.fakes import advance_time, wait_until


def shop(replicas, image="shop:1", **options):
    return service_table("shop", replicas=replicas, image=image, **options)


def single(image="shop:2", **options):
    return shop(1, image, update_order="stop-first", **options)


@pytest.fixture(autouse=True)
def slow_stops(monkeypatch):
    """Let every replica but the first take a few seconds to stop, so that the surplus outlives it."""
    stop = ServiceBackend.stop

    async def stop_slowly(backend, instance, grace):
        if instance.identity.number > 1 and not instance.exited.done():
            await advance_time(4)
        await stop(backend, instance, grace)

    monkeypatch.setattr(ServiceBackend, "stop", stop_slowly)


def watch(world, process="web"):
    """Return a list that gets the version of each running container whenever one is created."""
    engine, moments = world.engines["shop"], []
    create = engine.create

    def record(*args):
        container = create(*args)
        containers = engine.running.values()
        moments.append(sorted(one.version.number for one in containers if one.identity.process == process))
        return container

    engine.create = record
    return moments


def assert_alone(moments):
    """Every version after the first has run, and never beside another container."""
    later = [moment for moment in moments if max(moment, default=0) > 1]
    assert later
    assert all(len(moment) == 1 for moment in later), moments


def list_members(world):
    return [(one.hostname, one.number) for one in world.controllers["shop"].pool.replica_set.members()]


async def wait_for_bake(world):
    service = world.controllers["shop"].service
    await wait_until(lambda: service.desired.running and service.desired.running.stage == "baking", within=60)


@pytest.mark.smoke
@pytest.mark.virtual_time
async def test_single_writer_starts_after_all_old_replicas_have_stopped(world):
    await start(world, shop(3))
    moments = watch(world)
    await world.apply(single())
    await advance_time(1)
    assert await world.request("shop") == "shop"

    await world.settle()
    assert moments == [[2]]
    assert not world.controllers["shop"].service.desired.surplus_members


@pytest.mark.parametrize("options", [{}, {"canary": 100}, {"rate_limit": "100/s"}])
@pytest.mark.virtual_time
async def test_start_first_gives_the_version_to_the_lower_count(world, options):
    await start(world, shop(4))
    moments = watch(world)
    await world.apply(shop(2, "shop:2", **options))
    await world.settle()
    assert len(moments) == 2
    assert running(world) == {("web", 2): 2}


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
@pytest.mark.virtual_time
async def test_failed_change_restores_the_replicas_that_were_running(world, order):
    await start(world, shop(3))
    await world.admin_request("POST", "/add", {"n": 1, "hostnames": ["extra"]})
    members = list_members(world)
    assert len(members) == 4

    await world.apply(shop(1, "bad", update_order=order))
    await world.settle()
    await advance_time(5)
    assert running(world) == {("web", 1): 4}
    assert list_members(world) == members


@pytest.mark.parametrize("options", [{}, {"canary": 100}, {"rate_limit": "100/s"}])
@pytest.mark.virtual_time
async def test_version_that_cannot_start_removes_no_container(world, options):
    await start(world, shop(3))
    containers = set(world.engines["shop"].running)
    moments = watch(world)

    await world.apply(shop(1, "bad", **options))
    await world.settle()
    assert set(world.engines["shop"].running) == containers
    assert moments == [[1, 1, 1, 2]]


@pytest.mark.virtual_time
async def test_surplus_of_several_stop_first_replicas_stays_too(world):
    await start(world, shop(4))
    surplus = {id for id, one in world.engines["shop"].running.items() if one.identity.number > 2}

    await world.apply(shop(2, "bad", update_order="stop-first", canary=100))
    await world.settle()
    assert surplus < set(world.engines["shop"].running)
    assert running(world) == {("web", 1): 4}


@pytest.mark.parametrize("how", ["abort", "kill", "takeover"])
@pytest.mark.virtual_time
async def test_interruption_before_the_page_check_removes_no_container(world, how):
    await start(world, shop(3))
    containers = set(world.engines["shop"].running)
    world.lb.backends["shop"].start_time = 10
    world.file.write_text(shop(1, "bad"))
    await world.apply(shop(1, "bad"))
    await advance_time(2)

    await (world.call("POST", "/shop/rollback", {}) if how == "abort" else world.restart(how))
    await world.settle()
    assert set(world.engines["shop"].running) == containers


@pytest.mark.virtual_time
async def test_failure_after_the_page_check_restores_the_count(world):
    await start(world, shop(3))
    await world.apply(shop(1, "shop:2"))
    await wait_for_bake(world)
    assert list_members(world) == [("shop-1", 1)]

    world.lb.backends["shop"].crash("shop-1")
    await world.settle()
    await advance_time(5)
    assert running(world) == {("web", 1): 3}


@pytest.mark.virtual_time
async def test_only_remaining_replica_inherits_its_anonymous_volumes(world):
    await start(world, shop(3))
    await world.apply(shop(1, "shop:2"))
    await world.settle()
    (replica,) = world.controllers["shop"].pool.replica_set.replicas
    assert replica.instance.inherits_volumes


@pytest.mark.parametrize(("image", "expected"), [("shop:2", {("web", 2): 1}), ("bad", {("web", 1): 3})])
@pytest.mark.virtual_time
async def test_cold_start_tries_the_version_only_on_the_remaining_replica(
    world, monkeypatch, image, expected
):
    await start(world, shop(3))
    tried, start_instance = set(), ServiceBackend.start

    async def record(backend, instance, *args):
        if instance.version.number == 2:
            tried.add(instance.identity.hostname)
        await start_instance(backend, instance, *args)

    monkeypatch.setattr(ServiceBackend, "start", record)
    await world.restart("stop", shop(1, image))
    await world.settle()
    assert tried == {"shop-1"}
    assert running(world) == expected


@pytest.mark.virtual_time
async def test_aborted_change_restores_the_count_after_its_writer_has_stopped(world):
    await start(world, shop(3))
    moments = watch(world)
    await world.apply(single())
    await wait_for_bake(world)
    await world.call("POST", "/shop/rollback", {})
    await world.settle()

    assert_alone(moments)
    assert running(world) == {("web", 1): 3}


@pytest.mark.virtual_time
async def test_scaled_count_stays_through_a_deployment_and_a_rollback(world):
    await start(world, shop(3))
    await world.controllers["shop"].pool.scale("web", 5)
    moments = watch(world)

    await world.apply(shop(3, "shop:2"))
    await world.settle()
    assert running(world) == {("web", 2): 5}

    await world.call("POST", "/shop/rollback", {})
    await world.settle()
    await advance_time(5)
    assert running(world) == {("web", 1): 5}
    assert min(map(len, moments)) > 5


@pytest.mark.virtual_time
async def test_edit_that_falls_below_a_scaled_count_lowers_it(world):
    await start(world, shop(1))
    await world.controllers["shop"].pool.scale("web", 5)
    moments = watch(world)
    await world.apply(shop(2, "shop:2"))
    await world.settle()
    assert len(moments) == 2


@pytest.mark.virtual_time
async def test_deployment_right_after_scaling_waits_for_the_draining_replicas(world):
    await start(world, shop(3))
    moments = watch(world)
    await world.apply(shop(1))
    await world.apply(single())
    await world.settle()
    assert moments == [[2]]


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        (single("shop:3"), {("web", 3): 1}),
        (single("bad"), {("web", 1): 3}),
        (shop(3, "shop:3"), {("web", 3): 3}),
        (shop(2, "shop:3"), {("web", 3): 2}),
    ],
    ids=["single", "crashing", "three", "two"],
)
@pytest.mark.parametrize("delay", [1, 8])
@pytest.mark.virtual_time
async def test_further_deployment_decides_the_count(world, delay, later, expected):
    await start(world, shop(3))
    moments = watch(world)
    await world.apply(single())
    await advance_time(delay)
    await world.apply(later)
    await world.settle()

    assert running(world) == expected
    assert all(moment == [2] for moment in moments if 2 in moment)
    if "stop-first" in later:
        assert_alone(moments)


@pytest.mark.parametrize("how", ["kill", "takeover", "stop", "reboot"])
@pytest.mark.parametrize("delay", [1, 8])
@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.virtual_time
async def test_restart_in_the_middle_keeps_one_writer(world, how, delay, fails):
    await start(world, shop(3))
    moments = watch(world)
    world.file.write_text(single())
    await world.apply(single())
    await advance_time(delay)
    await world.restart(how)

    if fails:
        await wait_for_bake(world)
        world.lb.backends["shop"].crash("shop-1")
    await world.settle()

    assert_alone(moments)
    assert running(world) == ({("web", 1): 3} if fails else {("web", 2): 1})


@pytest.mark.virtual_time
async def test_cold_start_gives_the_version_to_the_lower_count(world):
    await start(world, shop(3) + process_table("worker", replicas=3))
    web, workers = watch(world), watch(world, "worker")
    await world.restart("stop", single() + process_table("worker", replicas=1))
    await world.settle()

    assert_alone(web)
    assert_alone(workers)
    assert running(world) == {("web", 2): 1, ("worker", 2): 1}


@pytest.mark.virtual_time
async def test_workers_are_lowered_after_the_page_check_and_restored(world):
    await start(world, shop(1) + process_table("worker", replicas=3))
    workers = watch(world, "worker")
    await world.apply(shop(1, "bad") + process_table("worker", replicas=1))
    await world.settle()
    assert workers == [[1, 1, 1]]

    await world.apply(
        shop(1) + process_table("worker", replicas=1, command="crash", update_order="stop-first")
    )
    await world.settle()
    assert_alone(workers)
    assert running(world) == {("web", 1): 1, ("worker", 1): 3}


@pytest.mark.parametrize("process", ["web", "worker"])
@pytest.mark.virtual_time
async def test_scaling_above_the_lower_count_is_refused_meanwhile(world, process):
    await start(world, shop(3) + process_table("worker", replicas=3))
    await world.apply(single() + process_table("worker", replicas=1))
    await wait_for_bake(world)

    with pytest.raises(ConflictError) as refusal:
        await world.controllers["shop"].pool.scale(process, 2)
    assert refusal.value.code is ErrorCode.DEPLOYMENT_IN_PROGRESS


@pytest.mark.virtual_time
async def test_count_that_a_user_sets_meanwhile_outlasts_a_failure(world):
    await start(world, shop(4))
    await world.apply(shop(2, "shop:2"))
    await wait_for_bake(world)
    await world.controllers["shop"].pool.scale("web", 1)
    await world.call("POST", "/shop/rollback", {})
    await world.settle()
    assert running(world) == {("web", 1): 1}


@pytest.mark.virtual_time
async def test_autoscaler_of_the_old_configuration_adds_no_second_writer(world):
    await start(world, shop(3, target_concurrency=5, min_replicas=3, max_replicas=5))
    moments = watch(world)
    await world.apply(single())
    await world.settle()
    assert moments == [[2]]


@pytest.mark.virtual_time
async def test_count_of_zero_starts_nothing(world):
    await start(world, shop(2))
    moments = watch(world)
    await world.apply(shop(0, "shop:2"))
    await world.settle()
    assert not moments
    assert world.controllers["shop"].service.desired.current == 2


@pytest.mark.virtual_time
async def test_rollout_skips_a_surplus_replica_that_has_recovered(world):
    await start(world, shop(3))
    backend = world.lb.backends["shop"]
    backend.start_time = 10
    backend.crash("shop-1")
    await advance_time(5)

    await world.apply(shop(2, "shop:2", canary=100, batch=3))
    await advance_time(8)
    members = world.controllers["shop"].pool.replica_set.members()
    assert [one.target.number for one in members] == [1, 2, 2]

    await world.settle()
    assert running(world) == {("web", 2): 2}


@pytest.mark.parametrize("how", ["crash", "reboot"])
@pytest.mark.virtual_time
async def test_failure_returns_a_stopped_surplus_from_a_superseded_version(world, how):
    await start(world, shop(3))
    await world.apply(shop(3, "shop:2", canary=100, batch=3))
    await wait_for_bake(world)

    world.lb.backends["shop"].start_time = 10
    world.file.write_text(shop(1, "bad"))
    await world.apply(shop(1, "bad"))
    await advance_time(1)
    if how == "crash":
        world.lb.backends["shop"].crash("shop-3")
    else:
        await world.restart(how)

    await world.settle()
    await advance_time(30)
    assert running(world) == {("web", 1): 3}


@pytest.mark.virtual_time
async def test_failed_change_returns_to_a_version_without_a_web_process(world):
    cron = '[service.shop.cron.report]\nschedule = "@daily"\ncommand = "report"'
    await world.start(f'[service.shop]\nimage = "shop:1"\n{cron}')

    # After the abort, the configuration has a web process, but the version that runs has none.
    await world.apply(shop(1, "shop:2", bake=30))
    await wait_for_bake(world)
    await world.call("POST", "/shop/rollback")
    await world.settle()

    await world.apply(shop(1, "bad:3"), "?force=true")
    await world.settle()
    assert (await world.call("GET", "/shop/deploy"))["state"] == "rolled-back"
    assert list_members(world) == []
