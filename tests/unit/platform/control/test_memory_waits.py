"""A memory restart destroys no work and no data. The whole control plane runs in virtual time."""

import asyncio
import math
from collections import Counter
from types import SimpleNamespace

import pytest

from analysis.product_simulation import connections
from loadbalancer.api.log_codes import LogCode
from loadbalancer.app.hot_restart.control_switch import find_activity
from loadbalancer.backends.docker.volumes.anonymous import LABEL_SEEDED_MOUNTS, list_seeded_targets
from loadbalancer.cli.follow.verdict import is_starting
from loadbalancer.fleet.health.probe.prober import HeartbeatNotReady
from loadbalancer.fleet.model.inspector import InstanceInspector, empty_output
from loadbalancer.platform.backup.quiescing import keep_stopped
from loadbalancer.platform.control.memory_waits import WORKER_STOP_SECONDS
from loadbalancer.platform.jobs.runner import JobRunner
from tests.support.container_templates import make_inspect_data
from tests.support.control.memory import Memory, get_id, list_problems, list_restarts, shop
from tests.support.control.process_types import process_table, running, start, watch_overlap
from tests.support.control.rig import ServiceBackend
from tests.support.fleet.fakes import advance_time, now


class Jobs:
    """Lets containers work on for a while after their first stop signal, and records how they end."""

    def __init__(self, monkeypatch):
        self.seconds = {}
        self.signals = Counter()
        self.finished, self.killed = [], []
        remove = ServiceBackend.stop

        async def stop(backend, instance, grace):
            if instance.id in self.seconds and not instance.exited.done():
                await self._signal(backend.engine, instance, grace)
            await remove(backend, instance, 0)

        monkeypatch.setattr(ServiceBackend, "stop", stop)

    async def _signal(self, engine, instance, grace):
        if grace:
            self.signals[instance.id] += 1
            if self.seconds[instance.id] < math.inf:
                asyncio.get_running_loop().call_later(
                    self.seconds[instance.id], self._finish, engine, instance.id
                )
            await asyncio.wait({instance.exited}, timeout=grace)

        if not instance.exited.done() and instance.id not in self.killed:
            self.killed.append(instance.id)
            if grace:
                instance.log_stop_timeout(grace)

    def _finish(self, engine, id):
        if id in engine.running:
            self.finished.append(id)
            engine.terminate(engine.containers[id], "exited with code 0")


@pytest.fixture
def memory(monkeypatch):
    return Memory(monkeypatch)


@pytest.fixture(autouse=True)
def allow_long_requests(monkeypatch):
    monkeypatch.setattr(connections, "RESPONSE_TIMEOUT", 60)


@pytest.fixture
def jobs(monkeypatch):
    return Jobs(monkeypatch)


async def begin_large_job(world, memory, jobs, seconds, hostname="shop-worker-1"):
    """Give a worker a job that exceeds the limit, and wait until its stop signal has been stored."""
    await advance_time(8)
    id = get_id(world, hostname)
    memory.sizes[id], jobs.seconds[id] = 150, seconds
    for _ in range(30):
        if not jobs.signals[id]:
            await advance_time(1)
    await advance_time(4)
    assert jobs.signals[id] == 1
    return id


async def assert_waiting(world):
    (problem,) = await list_problems(world)
    (warning,) = world.controllers["shop"].memory_restarts.find_warnings().values()
    assert (warning.code, warning.title) == (LogCode.MEMORY_RESTART_WAITING, problem["title"])


async def assert_kill_is_reported(world):
    (logged,) = world.logged(LogCode.REPLICA_KILLED)
    (problem,) = await list_problems(world)
    assert "stop-timeout" in logged["reason"]
    assert "stop-timeout" in problem["remedy"]


def keep_visiting(world, seconds):
    async def visit():
        return {await world.request("shop", seconds=0.3) for _ in range(int(seconds / 0.3))}

    return asyncio.ensure_future(visit())


# Workers

ORDERS = pytest.mark.parametrize("order", ["start-first", "stop-first"])


@ORDERS
@pytest.mark.virtual_time
async def test_worker_finishes_its_job_and_is_then_replaced(world, memory, jobs, order):
    await start(world, shop() + process_table("worker", update_order=order))
    watch_overlap(world, "worker", peaks := [])
    old = await begin_large_job(world, memory, jobs, 60)
    await assert_waiting(world)

    await advance_time(70)
    assert (jobs.finished, jobs.killed) == ([old], [])
    assert peaks == [2 if order == "start-first" else 1]
    assert not await list_problems(world)


@ORDERS
@pytest.mark.virtual_time
async def test_command_does_not_wait_for_a_finishing_worker(world, memory, jobs, order):
    await start(world, shop() + process_table("worker", update_order=order))
    await begin_large_job(world, memory, jobs, 600)

    status = await world.call("GET", "/shop/status")
    (row,) = status["services"]
    assert row["workers"][0]["up"] == 1
    assert not is_starting(row, status["problems"])


@pytest.mark.virtual_time
async def test_finishing_worker_counts_as_restarted(world, memory, jobs):
    await start(world, shop() + process_table("worker", update_order="stop-first"))
    old = await begin_large_job(world, memory, jobs, 60)

    assert (await world.call("POST", "/shop/replicas/shop-worker-1/restart"))["is_finishing_job"]
    assert not jobs.finished

    await advance_time(70)
    assert (jobs.finished, jobs.killed) == ([old], [])
    assert running(world)["worker", 1] == 1


@pytest.mark.virtual_time
async def test_worker_that_ignores_its_signal_is_killed_in_the_end(world, memory, jobs):
    await start(world, shop(replicas=0) + process_table("worker"))
    old = await begin_large_job(world, memory, jobs, math.inf)
    await advance_time(WORKER_STOP_SECONDS - 10)
    assert not jobs.killed

    await advance_time(10)
    assert jobs.killed == [old]
    assert any("stop-timeout" in problem["remedy"] for problem in await list_problems(world))


@pytest.mark.parametrize(
    "text", [shop(stop_timeout=5) + process_table("worker"), shop() + process_table("worker", stop_timeout=5)]
)
@pytest.mark.virtual_time
async def test_stop_timeout_applies_even_if_it_is_set_to_its_default(world, memory, jobs, text):
    await start(world, text)
    old = await begin_large_job(world, memory, jobs, 60)
    await advance_time(3)
    assert jobs.killed == [old]
    await assert_kill_is_reported(world)


@pytest.mark.parametrize(("config", "is_set"), [({}, False), ({"StopTimeout": 10}, True)])
@pytest.mark.virtual_time
async def test_implicit_timeout_of_compose_is_not_set(world, memory, jobs, config, is_set):
    worker = {"container-template": make_inspect_data("shop-celery", 2, **config), "stop-timeout": 10}
    options = {"container-template": make_inspect_data(), "replicas": 1, "max-memory-restart": "100m"}
    body = {
        "file": "compose.yaml",
        "services": {"shop": {"options": {**options, "process": {"worker": worker}}}},
    }
    await world.start("", backend="docker")
    await world.admin_request("PUT", "/lb/projects/shop", body)
    await world.settle()

    old = await begin_large_job(world, memory, jobs, 30)
    await advance_time(30)
    assert (jobs.killed if is_set else jobs.finished) == [old]


@pytest.mark.parametrize(("options", "restarts"), [({}, []), ({"stop_timeout": 60}, ["shop-worker-1"])])
@pytest.mark.virtual_time
async def test_worker_on_a_swarm_needs_a_stop_timeout(world, memory, options, restarts):
    await start(world, shop() + process_table("worker", **options))
    await advance_time(8)
    world.controllers["shop"].pool.replica_set.workers[0].instance.set_node("node-1")
    memory.grow(world, "shop-worker-1", 150)
    await advance_time(20)
    assert list_restarts(world) == restarts
    assert bool(world.logged(LogCode.MEMORY_RESTART_REFUSED)) == (not restarts)


@ORDERS
@pytest.mark.virtual_time
async def test_finishing_worker_delays_only_its_own_next_restart(world, memory, jobs, order):
    await start(world, shop() + process_table("worker", replicas=2, update_order=order))
    await begin_large_job(world, memory, jobs, 200)
    await begin_large_job(world, memory, jobs, 200, "shop-worker-2")
    memory.grow(world, "shop-1", 150)

    # The successors grow steadily, as if they had taken the next large jobs.
    memory.by_age = lambda age: 50 + age
    await advance_time(100)
    assert running(world)["worker", 1] == (4 if order == "start-first" else 2)
    assert list_restarts(world)[:3] == ["shop-worker-1", "shop-worker-2", "shop-1"]
    assert list_restarts(world).count("shop-worker-1") == 1


@ORDERS
@pytest.mark.virtual_time
async def test_deployment_cuts_the_wait_and_says_so(world, memory, jobs, order):
    worker = process_table("worker", update_order=order)
    await start(world, shop() + worker)
    old = await begin_large_job(world, memory, jobs, 600)

    result = await world.apply(shop(image="shop:2", bake=0) + worker)
    assert any("shop-worker-1" in note["message"] for note in result["plan"]["notes"])
    await advance_time(40)
    assert jobs.killed == [old]
    assert running(world) == {("web", 2): 1, ("worker", 2): 1}
    assert world.logged(LogCode.MEMORY_RESTART_CUT_SHORT)
    await assert_kill_is_reported(world)


@ORDERS
@pytest.mark.parametrize("replicas", [2, 1])
@pytest.mark.virtual_time
async def test_version_that_cannot_start_neither_kills_nor_awaits_a_job(world, memory, jobs, order, replicas):
    await start(world, shop() + process_table("worker", replicas=2, update_order=order))
    old = await begin_large_job(world, memory, jobs, 120)

    await world.apply(shop(image="bad") + process_table("worker", replicas=replicas, update_order=order))
    await world.settle()
    assert not jobs.finished

    await advance_time(120)
    assert (jobs.finished, jobs.killed) == ([old], [])
    assert running(world) == {("web", 1): 1, ("worker", 1): 2}


@pytest.mark.virtual_time
async def test_rollback_that_cannot_start_kills_no_job(world, memory, jobs):
    world.is_bad_image_fixed = True
    await start(world, shop(image="bad") + process_table("worker"))
    await world.apply(shop() + process_table("worker"))
    await world.settle()
    old = await begin_large_job(world, memory, jobs, 120)

    world.is_bad_image_fixed = False
    await world.call("POST", "/shop/rollback", {})
    await advance_time(130)
    assert (jobs.finished, jobs.killed) == ([old], [])


@ORDERS
@pytest.mark.virtual_time
async def test_deployment_that_raises_the_stop_timeout_spares_the_job(world, memory, jobs, order):
    await start(world, shop() + process_table("worker", update_order=order))
    old = await begin_large_job(world, memory, jobs, 120)

    await world.apply(shop(bake=0) + process_table("worker", update_order=order, stop_timeout=300))
    await advance_time(150)
    assert (jobs.finished, jobs.killed) == ([old], [])
    assert running(world) == {("web", 2): 1, ("worker", 2): 1}


@ORDERS
@pytest.mark.virtual_time
async def test_change_that_restarts_nothing_cuts_no_wait(world, memory, jobs, order):
    worker = process_table("worker", update_order=order)
    await start(world, shop() + worker)
    old = await begin_large_job(world, memory, jobs, 60)

    await world.apply(shop(response_timeout=90) + worker)
    await advance_time(70)
    assert jobs.finished == [old]
    assert world.controllers["shop"].pool.version.number == 2


@pytest.mark.virtual_time
async def test_shutdown_cuts_the_wait_and_says_so(world, memory, jobs):
    await start(world, shop() + process_table("worker"))
    old = await begin_large_job(world, memory, jobs, 600)
    await world.restart("stop")
    assert jobs.killed == [old]
    assert world.logged(LogCode.MEMORY_RESTART_CUT_SHORT)


@pytest.mark.virtual_time
async def test_shutdown_logs_no_rejected_change(world, memory, jobs):
    await start(world, shop() + process_table("worker", update_order="stop-first"))
    await begin_large_job(world, memory, jobs, 600)
    await world.restart("stop")
    assert not world.logged(LogCode.CHANGE_REJECTED)


@pytest.mark.virtual_time
async def test_freeze_does_not_use_up_a_short_stop_timeout(world, memory, jobs):
    await start(world, shop() + process_table("worker", stop_timeout=20))
    await begin_large_job(world, memory, jobs, 15)
    gate = world.controllers["shop"].pool.replica_set.freeze_gate
    assert not gate.is_idle

    await advance_time(15)
    assert gate.is_idle


@pytest.mark.virtual_time
async def test_finishing_worker_delays_no_freeze_and_no_copy_for_long(world, memory, jobs):
    await start(world, shop() + process_table("worker"))
    old = await begin_large_job(world, memory, jobs, 600)
    replica_set = world.controllers["shop"].pool.replica_set
    assert replica_set.freeze_gate.is_idle

    replica_set.quiesce("backup")
    await advance_time(10)
    assert jobs.killed == [old]


@ORDERS
@pytest.mark.parametrize("how", ["takeover", "kill"])
@pytest.mark.virtual_time
async def test_next_load_balancer_goes_on_waiting_without_a_second_signal(world, memory, jobs, order, how):
    await start(world, shop() + process_table("worker", update_order=order))
    watch_overlap(world, "worker", peaks := [])
    old = await begin_large_job(world, memory, jobs, 90)

    await world.restart(how)
    await advance_time(30)
    await assert_waiting(world)

    await advance_time(80)
    assert (jobs.finished, jobs.signals[old]) == ([old], 1)
    assert peaks == [2 if order == "start-first" else 1]
    assert not await list_problems(world)


@pytest.mark.virtual_time
async def test_next_load_balancer_can_cut_the_wait(world, memory, jobs):
    await start(world, shop() + process_table("worker"))
    old = await begin_large_job(world, memory, jobs, 600)
    await world.restart("takeover")
    await advance_time(10)

    await world.apply(shop(image="shop:2", bake=0) + process_table("worker"))
    await advance_time(40)
    assert jobs.killed == [old]
    await assert_kill_is_reported(world)


# Requests and commands


@pytest.mark.parametrize("options", [{}, {"update_order": "stop-first"}, {"volume": "data:/data"}])
@pytest.mark.virtual_time
async def test_long_request_finishes_and_no_visitor_is_refused(world, memory, options):
    await start(world, shop(**options))
    await advance_time(8)
    watch_overlap(world, "web", peaks := [])
    old = get_id(world, "shop-1")

    visitors = keep_visiting(world, 70)
    memory.sizes[old] = 150
    request = asyncio.ensure_future(world.request("shop", seconds=50))
    await advance_time(30)
    await assert_waiting(world)

    memory.sizes[old] = 50
    assert await request == "shop"
    assert await visitors == {"shop"}
    assert old not in world.engines["shop"].containers
    assert peaks == [1 if options else 2]


@pytest.mark.virtual_time
async def test_request_that_begins_with_the_sample_is_waited_for(world, memory):
    await start(world, shop(update_order="stop-first"))
    await advance_time(8)
    requests = []

    def begin_request(age):
        if not requests:
            requests.append(asyncio.ensure_future(world.request("shop", seconds=40)))
        return 150

    memory.by_age = begin_request
    await advance_time(8)
    assert await requests[0] == "shop"


@pytest.mark.virtual_time
async def test_only_replica_cuts_no_long_request_that_follows_another(world, memory):
    await start(world, shop(volume="data:/data"))
    await advance_time(8)
    memory.grow(world, "shop-1", 150)
    for _ in range(4):
        assert await world.request("shop", seconds=25) == "shop"

    await assert_waiting(world)
    assert len(world.logged(LogCode.MEMORY_RESTART_WAITING)) == 1

    await advance_time(10)
    assert list_restarts(world) == ["shop-1"]


@pytest.mark.virtual_time
async def test_long_requests_do_not_delay_a_stop_while_another_replica_serves(world, memory):
    await start(world, shop(replicas=2, update_order="stop-first"))
    await advance_time(8)
    watch_overlap(world, "web", peaks := [])
    memory.grow(world, "shop-1", 150)

    requests = []
    for _ in range(30):
        requests.append(asyncio.ensure_future(world.request("shop", seconds=25)))
        await advance_time(2)
    assert peaks == [2]
    assert set(await asyncio.gather(*requests)) == {"shop"}


@pytest.mark.virtual_time
async def test_shutdown_does_not_wait_for_a_long_request(world, memory):
    await start(world, shop())
    await advance_time(8)
    memory.grow(world, "shop-1", 150)
    request = asyncio.ensure_future(world.request("shop", seconds=55))
    await advance_time(25)

    began_at = now()
    await world.restart("stop")
    assert now() - began_at < 15
    assert world.logged(LogCode.MEMORY_RESTART_CUT_SHORT)
    request.cancel()


@pytest.mark.parametrize(
    "options", [{"volume": "data:/data", "update_order": "start-first"}, {"volume": "data:/data:ro"}]
)
@pytest.mark.virtual_time
async def test_single_replica_starts_first_if_it_may_have_two_writers(world, memory, options):
    await start(world, shop(**options))
    watch_overlap(world, "web", peaks := [])
    await advance_time(8)
    memory.grow(world, "shop-1", 150)
    await advance_time(20)
    assert peaks == [2]


@pytest.mark.parametrize("process", ["web", "worker"])
@pytest.mark.parametrize(("is_writable", "peak"), [(True, 1), (False, 2)])
@pytest.mark.virtual_time
async def test_inherited_volume_keeps_one_writer(world, memory, process, is_writable, peak):
    await start(world, shop() + process_table("worker"))
    details = {
        "Config": {"Labels": {LABEL_SEEDED_MOUNTS: '["data"]'}},
        "Mounts": [
            {"Name": "data", "Destination": "/data", "RW": is_writable},
            {"Type": "tmpfs", "Destination": "/run", "RW": True},
        ],
    }
    (replica,) = world.controllers["shop"].pool.replica_set.select(process)
    replica.instance.attach(InstanceInspector(empty_output, seeded_volumes=list_seeded_targets(details)))

    watch_overlap(world, process, peaks := [])
    await advance_time(8)
    memory.grow(world, replica.hostname, 150)
    await advance_time(20)
    assert peaks == [peak]


@pytest.mark.virtual_time
async def test_hot_restart_waits_while_visitors_wait_for_the_successor(world, memory):
    await start(world, shop(volume="data:/data"))
    await advance_time(8)
    world.lb.backends["shop"].start_time = 20
    memory.grow(world, "shop-1", 150)
    await advance_time(15)
    assert not running(world)
    assert find_activity(world.controllers["shop"].service)


@pytest.mark.virtual_time
async def test_hot_restart_does_not_wait_for_a_service_that_has_moved(world):
    await start(world, shop())
    service = world.controllers["shop"].service
    await keep_stopped(service)
    await advance_time(10)
    assert not running(world)
    assert not find_activity(service)


@pytest.mark.virtual_time
async def test_command_of_exec_postpones_the_restart_of_its_replica(world, memory, monkeypatch):
    await start(world, shop(replicas=2))
    await advance_time(8)
    commands = [SimpleNamespace(runs_in=world.controllers["shop"].pool.replica_set.replicas[0].instance)]
    monkeypatch.setattr(JobRunner, "list_instances", lambda _: commands)
    memory.grow(world, "shop-1", 150)
    memory.grow(world, "shop-2", 130)
    await advance_time(40)
    assert list_restarts(world) == ["shop-2"]
    await assert_waiting(world)

    commands.clear()
    await advance_time(10)
    assert list_restarts(world) == ["shop-2", "shop-1"]


@pytest.mark.virtual_time
async def test_replica_keeps_serving_while_the_other_one_is_not_ready(world, memory):
    await start(world, shop(replicas=2, update_order="stop-first"))
    await advance_time(8)
    world.engines["shop"].reports[get_id(world, "shop-2")] = HeartbeatNotReady("503")
    await advance_time(5)

    long_request = asyncio.ensure_future(world.request("shop", seconds=25))
    memory.grow(world, "shop-1", 150)
    await advance_time(16)

    assert await world.request("shop") == "shop"
    assert not list_restarts(world)
    assert await long_request == "shop"


@pytest.mark.virtual_time
async def test_second_replica_ends_the_wait_for_steady_long_requests(world, memory):
    requests = []

    async def send_long_requests():
        for _ in range(10):
            requests.append(asyncio.ensure_future(world.request("shop", seconds=9)))
            await advance_time(3)

    await start(world, shop(update_order="stop-first"))
    await advance_time(8)
    first = get_id(world, "shop-1")
    memory.grow(world, "shop-1", 150)
    await send_long_requests()
    assert get_id(world, "shop-1") == first

    requests.append(asyncio.ensure_future(world.request("shop", seconds=50)))
    await advance_time(0.1)
    await world.controllers["shop"].pool.scale("web", 2)
    await advance_time(20)

    assert not world.controllers["shop"].pool.replica_set.get_member("shop-1").is_in_rotation
    assert set(await asyncio.gather(*requests)) == {"shop"}
