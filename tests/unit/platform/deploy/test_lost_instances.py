"""A replica keeps its version until a successor serves, also if its instance is lost meanwhile."""

import asyncio
from contextlib import asynccontextmanager
from unittest import mock

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker.containers.names import NEXT_MARKER
from loadbalancer.config.service_spec import ProcessSpec, ServiceSpec, ServiceVersion
from loadbalancer.errors import BackendError
from loadbalancer.fleet.rules.page_check import PageRequest, PageResponse
from loadbalancer.platform.deploy import page_checker
from loadbalancer.platform.deploy.request import DeploymentRequest
from loadbalancer.platform.deploy.runner import RolloutRunner
from loadbalancer.platform.deploy.switch import SettingsSwitch
from loadbalancer.platform.state.deployment import Deployment, RollbackCause
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.telemetry.text_log import TextStyle, format_record
from loadbalancer.util.clock_and_random import to_datetime
from tests.support.assertions import assert_mentions
from tests.support.control.process_types import process_table, running
from tests.support.control.rig import service_table
from tests.support.fleet.deployments import get_versions, start_rollback, wait_for_stage
from tests.support.fleet.fakes import advance_time, configure, make_service, now, running_service, wait_until
from tests.support.fleet.programs import COMPOSE, REFUSED, STATUS_503, TIMED_OUT, Program, ProgramBackend
from tests.support.fleet.slow_boots import NEVER, QUICK, SLOW, BootingBackend

pytestmark = pytest.mark.virtual_time

SHOP = ServiceSpec(image="shop")
AT_ONCE = DeploymentRequest(bake=0, canary=100, batch=3)

HEAD_START = SHOP.start_timeout / 2
LATE = HEAD_START + 10
"""The boot time of a successor that is ready only after its head start, but within its timeout."""


@asynccontextmanager
async def deploying(backend, *, old=QUICK, new=NEVER, replicas=1, spec=SHOP, **options):
    """Yield a service in which version 2 is starting. `old` and `new` are the boot times from now on."""
    async with running_service(backend, replicas=replicas, spec=spec, **options) as (service, _):
        await configure(service, page_requests=())
        backend.boot_seconds = lambda container: old if container.version.number == 1 else new
        await service.deployer.deploy(AT_ONCE)
        await advance_time(1)
        yield service


def kill(backend, version, hostname="Server-1"):
    for container in backend.list_running(hostname):
        if container.version.number == version:
            backend.engine.terminate(container, "killed by SIGKILL")


def list_serving(service):
    return [upstream.version for upstream in service.pool.snapshot.upstreams]


# The successor's head start


@pytest.mark.smoke
async def test_old_version_does_not_start_beside_a_successor_that_is_ready_in_time():
    backend = BootingBackend()
    async with deploying(backend, new=SLOW) as service:
        kill(backend, 1)

        await wait_for_stage(service, "done")
        assert (list_serving(service), len(backend.started)) == ([2], 2)
        assert service.pool.replica_set.replicas[0].restarts == 0


@pytest.mark.parametrize("killed_after", [1, 10, 20])
async def test_head_start_counts_from_the_launch_of_the_successor(killed_after):
    backend = BootingBackend()
    async with deploying(backend):
        await advance_time(killed_after - 1)
        kill(backend, 1)
        await advance_time(0.01)

        waited = await wait_until(lambda: backend.list_versions() == [1, 2], within=HEAD_START)
        assert waited == pytest.approx(max(0, HEAD_START - killed_after), abs=0.3)


async def test_old_version_starts_as_soon_as_the_successor_has_failed():
    backend = BootingBackend()
    async with deploying(backend):
        kill(backend, 1)
        await advance_time(1)

        kill(backend, 2)
        await wait_until(lambda: backend.list_versions() == [1], within=0.2)


async def test_old_version_starts_as_soon_as_a_ready_successor_has_to_wait():
    backend = BootingBackend()
    with mock.patch.object(SettingsSwitch, "make_promotion_check", return_value=lambda one: one.number == 1):
        async with deploying(backend, new=3) as service:
            kill(backend, 1)
            await advance_time(1)
            assert backend.list_versions() == [2]

            await wait_until(lambda: list_serving(service) == [1], within=4)


async def test_successor_that_is_launched_after_the_crash_gets_its_head_start():
    backend = BootingBackend()
    async with running_service(backend, replicas=1, spec=SHOP) as (service, _):
        backend.boot_seconds = lambda _: SLOW
        replica_set = service.pool.replica_set
        (replica,) = replica_set.replicas
        async with replica_set.lock.write():
            replica.serving_instance.record_failure(BackendError("killed by SIGKILL"))
            replica_set.set_target(replica, replica.version.model_copy(update={"number": 2}))

        await advance_time(SLOW + 1)
        assert (list_serving(service), len(backend.started)) == ([2], 2)


# The race between the two versions


@pytest.mark.smoke
async def test_old_version_serves_again_while_the_new_one_starts():
    backend = BootingBackend()
    async with deploying(backend, new=LATE) as service:
        kill(backend, 1)
        await advance_time(HEAD_START + 1)
        assert (list_serving(service), backend.list_versions()) == ([1], [1, 2])

        await wait_for_stage(service, "done")
        assert (list_serving(service), backend.list_versions()) == ([2], [2])
        assert service.pool.replica_set.replicas[0].restarts == 1


@pytest.mark.parametrize("trouble", ["stalls", "crashes"])
async def test_old_version_does_not_delay_the_new_one(trouble):
    backend = BootingBackend()
    async with deploying(backend, old=NEVER, new=LATE) as service:
        backend.engine.dies_at_once = lambda _: trouble == "crashes"
        kill(backend, 1)

        await wait_for_stage(service, "done", within=LATE + 1)
        assert (list_serving(service), backend.list_versions()) == ([2], [2])


async def test_backoff_of_the_old_version_does_not_delay_the_new_one():
    backend = BootingBackend()
    async with running_service(backend, replicas=1, spec=SHOP, backoff=60, backoff_max=60) as (service, _):
        kill(backend, 1)
        await advance_time(2)

        # The second crash, which has a backoff, coincides with the order to replace the replica.
        replica_set = service.pool.replica_set
        (replica,) = replica_set.replicas
        async with replica_set.lock.write():
            replica.serving_instance.record_failure(BackendError("killed by SIGKILL"))
            replica_set.set_target(replica, replica.version.model_copy(update={"number": 2}))

        await wait_until(lambda: backend.list_versions() == [2], within=1)
        assert replica.next_start_at > now() + 10


async def test_failed_start_of_the_old_version_is_repeated():
    backend = BootingBackend()
    async with deploying(backend) as service:
        await advance_time(HEAD_START)
        backend.engine.dies_at_once = lambda _: True
        kill(backend, 1)
        await advance_time(0.3)

        backend.engine.start_normally()
        await wait_until(lambda: list_serving(service) == [1], within=3)


async def test_abort_keeps_the_old_instance_that_is_starting():
    backend = BootingBackend()
    async with deploying(backend, old=SLOW) as service:
        kill(backend, 1)
        await advance_time(HEAD_START + 1)
        starts = len(backend.started)

        await start_rollback(service)
        await wait_until(lambda: list_serving(service) == [1], within=SLOW)
        assert (backend.list_versions(), len(backend.started)) == ([1], starts)


async def test_new_version_stays_if_its_death_starts_a_way_back_that_fails():
    backend = BootingBackend()
    async with running_service(backend, replicas=2, spec=SHOP, start=5) as (service, _):
        await service.deployer.deploy(DeploymentRequest(bake=0, batch=1))
        await wait_until(lambda: list_serving(service) == [2, 1], within=5)

        backend.boot_seconds = lambda container: NEVER if container.version.number == 1 else QUICK
        kill(backend, 2)
        await wait_for_stage(service, "failed")
        assert list_serving(service) == [2, 1]


async def test_version_that_cannot_start_again_is_left_at_once():
    backend = BootingBackend()
    async with running_service(backend, replicas=1, spec=SHOP) as (service, _):
        backend.engine.dies_at_once = lambda _: True
        kill(backend, 1)
        await advance_time(3)

        backend.engine.start_normally()
        backend.boot_seconds = lambda _: SLOW
        await service.deployer.deploy(AT_ONCE)
        await wait_for_stage(service, "done")
        assert backend.peaks["Server-1"] == 1


async def test_crashes_of_the_old_version_do_not_extend_the_timeout_of_the_new_one():
    backend = BootingBackend()
    async with running_service(backend, replicas=1, spec=SHOP) as (service, _):
        backend.engine.dies_at_once = lambda _: True
        kill(backend, 1)
        await wait_until(lambda: service.pool.replica_set.replicas[0].down_count > 3, within=10)

        backend.engine.start_normally()
        backend.boot_seconds = lambda container: QUICK if container.version.number == 1 else NEVER
        await service.deployer.deploy(AT_ONCE)
        await wait_for_stage(service, "rolled-back", within=SHOP.start_timeout + 5)


async def test_failures_before_a_recovery_do_not_extend_the_timeout():
    backend = BootingBackend()
    async with running_service(backend, replicas=1, spec=SHOP) as (service, _):
        (replica,) = service.pool.replica_set.replicas
        for _ in range(3):
            kill(backend, 1)
            await advance_time(0.1)
            assert replica.count_failures(replica.version) == 1

            await advance_time(15)
            assert replica.count_failures(replica.version) == 0


async def test_old_version_starts_although_the_new_one_has_to_wait():
    backend = BootingBackend()
    with mock.patch.object(SettingsSwitch, "may_start", lambda _, replica: replica.target.number == 1):
        async with deploying(backend) as service:
            kill(backend, 1)
            await advance_time(2)
            assert (list_serving(service), backend.list_versions()) == ([1], [1])


async def test_new_settings_pass_to_the_instance_that_is_starting_again(world):
    await world.start(service_table("shop"))
    engine = world.engines["shop"]
    engine.never_ready = lambda _: True
    engine.terminate(engine.find_by_name("shop-1"), "killed by SIGKILL")
    await advance_time(2)

    await world.apply(service_table("shop", compress=True))
    await advance_time(3)
    assert (world.controllers["shop"].service.deployer.describe().state, engine.serial) == ("done", 2)


# `restart`


async def test_restart_of_a_replica_that_is_down_starts_one_instance():
    backend = BootingBackend()
    async with running_service(backend, replicas=1, spec=SHOP, backoff=60, backoff_max=60) as (service, _):
        for _ in range(2):
            kill(backend, 1)
            await advance_time(2)

        await service.pool.restart("Server-1")
        assert (list_serving(service), len(backend.started)) == ([1], 3)


@pytest.mark.parametrize(("successor", "others"), [(LATE, NEVER), (NEVER, QUICK)])
async def test_restart_succeeds_with_whichever_instance_is_ready_first(successor, others):
    backend = BootingBackend()
    async with running_service(backend, replicas=1, spec=SHOP) as (service, _):
        backend.boot_seconds = lambda _: successor
        restart = asyncio.create_task(service.pool.restart("Server-1"))
        await advance_time(1)

        backend.boot_seconds = lambda _: others
        backend.crash("Server-1")
        await asyncio.wait_for(restart, min(successor, HEAD_START + others) + 2)

        await advance_time(SLOW)
        assert (list_serving(service), backend.list_versions(), len(backend.started)) == ([1], [1], 3)


async def test_restart_fails_if_neither_instance_becomes_ready():
    backend = BootingBackend()
    async with running_service(backend, replicas=1, spec=SHOP, start=5) as (service, _):
        backend.boot_seconds = lambda _: NEVER
        restart = asyncio.create_task(service.pool.restart("Server-1"))
        await advance_time(1)

        backend.crash("Server-1")
        with pytest.raises(BackendError):
            await asyncio.wait_for(restart, 30)


# The page check


@asynccontextmanager
async def checking_pages(backend, new_status):
    """Yield a service whose pages come from its containers. Those of version 1 work."""

    async def respond(instance, *_):
        container = backend.engine.containers.get(instance.id)
        if instance.id in backend.engine.hung:
            await asyncio.Future()
        if container is None or not container.running or backend.engine.never_ready(container):
            return PageResponse(error="connection refused")
        return PageResponse(200 if instance.version.number == 1 else new_status)

    with mock.patch.object(page_checker, "request_page", respond):
        async with running_service(backend, replicas=1, spec=SHOP) as (service, _):
            await configure(service, page_requests=(PageRequest("/"),))
            yield service


@pytest.mark.parametrize("fault", ["kill", "unnoticed kill", "hang"])
async def test_page_check_waits_for_the_old_version(fault):
    backend = BootingBackend()
    async with checking_pages(backend, 500) as service:
        backend.boot_seconds = lambda container: SLOW if container.version.number == 1 else QUICK
        await service.deployer.deploy(AT_ONCE)
        await advance_time(0.5)

        if fault == "hang":
            backend.hang("Server-1")
        elif fault == "kill":
            backend.crash("Server-1")
        else:
            backend.container("Server-1").running = False

        await wait_for_stage(service, "rolled-back")
        assert (service.deployer.describe().cause, list_serving(service)) == (RollbackCause.CHECK_FAILED, [1])


async def test_page_check_ends_the_head_start_if_it_needs_the_old_version():
    backend = BootingBackend()
    async with checking_pages(backend, 500) as service:
        backend.boot_seconds = lambda container: LATE if container.version.number == 1 else 2
        await service.deployer.deploy(AT_ONCE)
        await advance_time(0.5)
        backend.crash("Server-1")

        await wait_for_stage(service, "rolled-back")
        assert service.deployer.describe().cause is RollbackCause.CHECK_FAILED


async def test_page_check_waits_for_one_restart_if_its_request_crashes_the_old_version():
    backend, crashed = BootingBackend(), set()

    async def respond(instance, *_):
        if instance.version.number == 2:
            return PageResponse(500)
        crashed.add(instance)
        kill(backend, 1)
        return PageResponse(error="the connection was closed")

    async with checking_pages(backend, 500) as service:
        with mock.patch.object(page_checker, "request_page", respond):
            await service.deployer.deploy(AT_ONCE)
            await wait_for_stage(service, "done", within=8)

        assert len(crashed) == 2
        assert [check.outcome for check in service.deployer.describe().checks] == ["warning"]


@pytest.mark.parametrize("status", [200, 404])
async def test_page_check_does_not_wait_if_the_old_page_decides_nothing(status):
    backend = BootingBackend()
    async with checking_pages(backend, status) as service:
        backend.boot_seconds = lambda container: NEVER if container.version.number == 1 else QUICK
        await service.deployer.deploy(AT_ONCE)
        await advance_time(0.5)

        backend.crash("Server-1")
        await wait_for_stage(service, "done", within=3)


# Where the two must not overlap


@pytest.mark.parametrize(
    ("replicas", "start_first", "versions"), [(1, ["web"], [1, 2]), (1, [], [2]), (3, ["web"], [2])]
)
async def test_old_version_starts_only_if_it_may_share_its_anonymous_volumes(replicas, start_first, versions):
    backend = BootingBackend(anonymous_volumes=("/data",))
    async with deploying(backend, replicas=replicas, start_first=frozenset(start_first)):
        kill(backend, 1)
        await advance_time(HEAD_START + 1)
        assert backend.list_versions() == versions


async def test_old_version_does_not_return_after_the_writers_were_stopped():
    backend = BootingBackend()
    async with deploying(backend, old=SLOW) as service:
        kill(backend, 1)
        await advance_time(HEAD_START + 1)

        service.pool.replica_set.quiesce("backup")
        await advance_time(3)
        assert backend.list_versions() == []

        service.pool.replica_set.end_quiescing("backup")
        await advance_time(HEAD_START + 1)
        assert backend.list_versions() == [2]


@pytest.mark.parametrize(("old", "new"), [("stop-first", "start-first"), ("start-first", "stop-first")])
async def test_either_version_may_demand_stop_first(old, new):
    backend = BootingBackend()
    spec = ServiceSpec(image="shop", update_order=old)
    async with running_service(backend, replicas=1, spec=spec, backoff=60, backoff_max=60) as (service, _):
        # After two crashes, the replica waits for its backoff, and has no instance that knows the order.
        for _ in range(2):
            kill(backend, 1)
            await advance_time(2)

        backend.boot_seconds = lambda _: LATE
        replica_set = service.pool.replica_set
        version = ServiceVersion(number=2, spec=ServiceSpec(image="shop:2", update_order=new))
        async with replica_set.lock.write():
            replica_set.set_target(replica_set.replicas[0], version)

        await advance_time(HEAD_START + 1)
        assert (backend.list_versions(), len(backend.started)) == ([2], 3)


async def test_old_worker_does_not_start_again_in_a_cold_start(world):
    workers = process_table("worker", replicas=2)
    await world.start(service_table("shop") + workers)
    await world.settle()
    engine = world.engines["shop"]

    # The old workers outlive the load balancer, and serve again once they have stayed up for a while.
    await world.lb.kill()
    engine.terminate(engine.find_by_name("shop-1"), "killed by SIGKILL")
    engine.never_ready = lambda _: True
    await world.start(service_table("shop", image="shop:2") + workers)
    await advance_time(10)

    engine.never_ready = lambda _: False
    await wait_until(lambda: running(world)["worker", 2] == 2, within=30)
    assert running(world)["worker", 1] == 2

    for container in [*engine.running.values()]:
        if container.version.number == 1:
            engine.terminate(container, "killed by SIGKILL")
    await advance_time(2)
    assert not running(world)["worker", 1]


async def test_restart_in_place_starts_one_instance_if_the_old_one_dies_first():
    backend = ProgramBackend()
    async with running_service(backend, replicas=1, spec=COMPOSE) as (service, _):
        replica_set = service.pool.replica_set
        (replica,) = replica_set.replicas
        async with replica_set.lock.write():
            replica.request_restart()
            replica.serving_instance.record_failure(BackendError("killed by SIGKILL"))
            replica_set.request_reconcile()

        await advance_time(5)
        assert (list_serving(service), len(backend.started)) == ([1], 2)


@pytest.mark.parametrize("fault", ["kill", "hang"])
async def test_container_of_a_compose_service_is_resumed_beside_the_successor(fault):
    backend = ProgramBackend(Program(stop_seconds=60))
    async with running_service(backend, replicas=1, spec=COMPOSE, stop=20) as (service, _):
        old = backend.program()
        backend.next_program = Program(heartbeat=REFUSED)
        await configure(service, COMPOSE.model_copy(update={"command": "other"}), page_requests=())
        await wait_until(lambda: len(backend.engine.running) == 2, within=5)
        await advance_time(HEAD_START)

        backend.next_program = Program()
        if fault == "kill":
            backend.crash("Server-1")
        else:
            old.heartbeat = TIMED_OUT

        await wait_until(lambda: len(backend.started) == 3, within=8)
        assert old.removed_at is not None, "a container must have stopped before it starts again"
        await wait_until(lambda: list_serving(service) == [1], within=1)


# Other replicas and load balancers


@pytest.mark.parametrize("victim", ["Server-1", "Server-2"])
async def test_member_list_omits_a_silent_successor_during_a_repair(victim):
    backend = BootingBackend()
    async with running_service(backend, replicas=2, spec=SHOP, copies_state=True) as (service, _):
        replica_set = service.pool.replica_set
        lists = []
        replica_set.on_change.append(lambda: lists.append(replica_set.list_peers()))

        backend.boot_seconds = lambda _: NEVER
        await service.deployer.deploy(DeploymentRequest(bake=0, batch=1))
        await advance_time(HEAD_START + 1)
        assert [peer.number for peer in lists[-1]] == [1, 1, 2]

        kill(backend, 1, victim)
        await advance_time(1)
        assert [peer.number for peer in lists[-1]] == [1, 2]

        # Once it responds, it may need the list to become ready.
        successor = next(one for one in backend.list_running() if one.version.number == 2)
        backend.engine.reports[successor.id] = STATUS_503
        backend.ready_at[successor.id] = 0
        await advance_time(2)
        assert [peer.number for peer in lists[-1]] == [1, 1, 2]


@pytest.mark.parametrize("replicas", [1, 3])
async def test_switch_of_settings_waits_for_a_replica_that_was_repaired(world, replicas):
    await world.start(service_table("shop", replicas=replicas))
    engine = world.engines["shop"]
    engine.never_ready = lambda container: container.version.number == 2
    await world.apply(service_table("shop", replicas=replicas, image="shop:2", compress=True))
    await advance_time(HEAD_START + 1)

    engine.terminate(engine.find_by_name("shop-1"), "killed by SIGKILL")
    await advance_time(2)
    engine.never_ready = lambda one: (one.version.number, one.identity.number) == (2, 1)
    await advance_time(5)
    assert list_serving(world.controllers["shop"].service) == [1] * replicas


@pytest.mark.parametrize("how", ["kill", "takeover"])
async def test_next_load_balancer_keeps_the_old_version_and_leaves_nothing_over(world, how):
    await world.start(service_table("shop"))
    engine = world.engines["shop"]
    old = engine.find_by_name("shop-1")
    engine.never_ready = lambda container: container is not old
    await world.apply(service_table("shop", image="shop:2"))
    await advance_time(HEAD_START + 1)

    engine.terminate(old, "killed by SIGKILL")
    await advance_time(2)
    assert running(world) == {("web", 1): 1, ("web", 2): 1}

    # On Docker, an instance that starts beside another gets its replica's name only once it serves.
    for container in engine.running.values():
        container.name = f"shop-1{NEXT_MARKER}{container.port}"

    await world.restart(how)
    engine.never_ready = lambda container: container.version.number == 2
    await advance_time(3)
    assert await world.request("shop") == "shop"

    engine.never_ready = lambda _: False
    await world.settle()
    assert [container.version.number for container in engine.containers.values()] == [2]


async def test_hot_restart_leaves_the_old_version_running():
    backend = BootingBackend()
    service, _ = make_service(backend, replicas=1, spec=SHOP)
    await service.open()
    await advance_time(2)

    backend.boot_seconds = lambda _: NEVER
    await service.deployer.deploy(AT_ONCE)
    await advance_time(HEAD_START + 1)
    kill(backend, 1)
    await advance_time(1)

    await service.close(keep=True)
    assert backend.list_versions() == [1]


# What users are told


async def test_log_status_and_deployment_name_the_version_that_died(world):
    await world.start(service_table("shop"))
    engine = world.engines["shop"]
    old = engine.find_by_name("shop-1")
    engine.never_ready = lambda container: container is not old
    await world.apply(service_table("shop", image="shop:2"))
    await advance_time(HEAD_START + 1)

    engine.terminate(old, "killed by SIGKILL")
    await advance_time(2)
    service = world.controllers["shop"].service

    (down,) = world.logged(LogCode.REPLICA_DOWN)
    assert (down["version"], down["successor_version"]) == (1, 2)
    assert {line["version"] for line in world.logged(LogCode.REPLICA_STARTING)} == {1}
    (row,) = service.pool.describe_processes()[0]["replicas"]
    assert row["version"] == 1
    assert_mentions(row["reason"], "version 1", "killed by SIGKILL")
    assert_mentions(service.deployer.describe().note, "shop-1", "version 1", "killed by SIGKILL")


async def test_log_status_and_deployment_say_what_the_replica_waits_for(world):
    await world.start(service_table("shop"))
    engine = world.engines["shop"]
    old = engine.find_by_name("shop-1")
    engine.never_ready = lambda container: container is not old
    await world.apply(service_table("shop", image="shop:2"))
    await advance_time(5.5)

    engine.terminate(old, "killed by SIGKILL")
    await advance_time(2)
    service = world.controllers["shop"].service

    (down,) = world.logged(LogCode.REPLICA_DOWN)
    assert down["wait_seconds"] == HEAD_START - 5
    assert_mentions(format_record({**down, "timestamp": "", "level": "warning"}, TextStyle()), "10 s")
    (problem,) = (await world.call("GET", "/shop/status"))["problems"]
    for text in (str(problem), service.deployer.describe().note):
        assert_mentions(text, "killed by SIGKILL", "waits for version 2", "15 s")

    await advance_time(HEAD_START)
    assert "waits" not in service.pool.describe_processes()[0]["replicas"][0]["reason"]


async def test_no_repair_is_announced_where_none_will_come():
    backend = BootingBackend(anonymous_volumes=("/data",))
    async with deploying(backend, replicas=3) as service:
        kill(backend, 1)
        await advance_time(1)

        note = service.deployer.describe().note
        assert "killed by SIGKILL" in note
        assert "waits" not in note


# The workers of a rejected version


def list_started_workers(backend, version):
    return [one for one in backend.containers if one.identity.is_worker and one.version.number == version]


@asynccontextmanager
async def deploying_workers(backend, update_order, bake=0):
    worker = ProcessSpec(name="worker", command="work", replicas=2, update_order=update_order)
    spec = ServiceSpec(image="shop", processes=(worker,))
    async with running_service(backend, replicas=1, spec=spec) as (service, _):
        await advance_time(10)
        await service.deployer.deploy(DeploymentRequest(bake=bake, canary=100, batch=1))
        yield service, service.pool.replica_set.workers[0]


@pytest.mark.parametrize("old_web", [QUICK, LATE])
@pytest.mark.parametrize("update_order", ["start-first", "stop-first"])
async def test_worker_whose_crash_rejects_its_version_does_not_start_again(update_order, old_web):
    backend = BootingBackend()
    async with deploying_workers(backend, update_order) as (service, worker):
        await wait_until(lambda: worker.serving_instance and worker.version.number == 2, within=30)
        await advance_time(1)
        started = list_started_workers(backend, 2)

        backend.boot_seconds = lambda _: old_web
        kill(backend, 2, worker.hostname)
        await wait_until(lambda: backend.list_versions(worker.hostname) == [1], within=1)

        await wait_for_stage(service, "rolled-back")
        assert list_started_workers(backend, 2) == started


@pytest.mark.parametrize("update_order", ["start-first", "stop-first"])
async def test_rejected_worker_does_not_start_again_before_the_next_step_of_the_rollback(update_order):
    backend = BootingBackend()
    async with deploying_workers(backend, update_order) as (service, worker):
        await wait_until(lambda: worker.serving_instance and worker.version.number == 2, within=30)
        await advance_time(1)
        started = list_started_workers(backend, 2)

        # A step may be late, as when it waits for the state to be saved.
        with mock.patch.object(RolloutRunner, "_schedule_step", return_value=1.0):
            kill(backend, 2, worker.hostname)
            await advance_time(3)

        await wait_for_stage(service, "rolled-back")
        assert list_started_workers(backend, 2) == started


async def test_rejected_worker_that_still_runs_returns_after_the_web_replicas():
    backend = BootingBackend()
    async with deploying_workers(backend, "start-first") as (service, worker):
        await wait_until(lambda: worker.serving_instance and worker.version.number == 2, within=30)
        await advance_time(1)

        backend.boot_seconds = lambda _: SLOW
        await start_rollback(service)
        await advance_time(SLOW - 1)
        assert backend.list_versions(worker.hostname) == [2]


async def test_rejected_worker_of_a_new_process_type_starts_in_neither_version():
    backend = BootingBackend()
    async with running_service(backend, replicas=1, spec=SHOP) as (service, _):
        spec = ServiceSpec(image="shop", processes=(ProcessSpec(name="worker", command="work"),))
        await configure(service, spec, page_requests=())
        workers = service.pool.replica_set.workers
        await wait_until(lambda: workers and workers[0].serving_instance, within=30)

        kill(backend, 2, workers[0].hostname)
        await wait_for_stage(service, "rolled-back")
        assert [len(list_started_workers(backend, version)) for version in (1, 2)] == [0, 1]


async def test_rejected_worker_of_a_new_process_type_does_not_get_the_old_version_before_its_removal():
    backend = BootingBackend()
    async with running_service(backend, replicas=1, spec=SHOP) as (service, _):
        spec = ServiceSpec(image="shop", processes=(ProcessSpec(name="worker", command="work"),))
        await configure(service, spec, page_requests=())
        workers = service.pool.replica_set.workers
        await wait_until(lambda: workers and workers[0].serving_instance, within=30)
        (worker,) = workers

        async def write_slowly(*_):
            await asyncio.sleep(1)

        # If the rejection comes in the middle of a step, the worker stays until the rollback is saved.
        with (
            mock.patch.object(service.pool, "follow_versions"),
            mock.patch.object(backend, "write_state", write_slowly),
        ):
            kill(backend, 2, worker.hostname)
            await advance_time(3)

        await wait_for_stage(service, "rolled-back")
        assert (worker.target.number, list_started_workers(backend, 1)) == (2, [])


async def test_rejected_web_replica_starts_again_while_it_waits_for_its_turn_in_the_rollback():
    backend = BootingBackend()
    async with running_service(backend, replicas=4, spec=SHOP) as (service, _):
        await service.deployer.deploy(DeploymentRequest(bake=0, batch=1))
        await wait_until(lambda: list_serving(service) == [2, 2, 2, 1], within=30)

        backend.boot_seconds = lambda container: NEVER if container.version.number == 1 else QUICK
        await start_rollback(service)
        await advance_time(1)
        waiting = next(one for one in service.pool.replica_set.replicas if one.target.number == 2)

        kill(backend, 2, waiting.hostname)
        await advance_time(3)
        assert waiting.is_in_rotation
        assert (waiting.version.number, waiting.restarts) == (2, 1)


async def test_rejected_worker_is_not_repaired_beside_a_successor_that_hangs():
    backend = BootingBackend()
    worker = ProcessSpec(name="worker", command="work", health_command="check", health_interval=1)
    spec = ServiceSpec(image="shop", processes=(worker,))
    async with running_service(backend, replicas=1, spec=spec) as (service, _):
        await service.deployer.deploy(DeploymentRequest(bake=60))
        (replica,) = service.pool.replica_set.workers
        await wait_until(lambda: replica.version.number == 2, within=10)
        await advance_time(1)
        hostname = replica.hostname

        backend.boot_seconds = lambda _: NEVER
        await start_rollback(service)
        await wait_until(lambda: backend.list_versions(hostname) == [1, 2], within=10)
        kill(backend, 2, hostname)

        await advance_time(120)
        assert len(list_started_workers(backend, 2)) == 1


@pytest.mark.parametrize("fix", [None, "rolls out", "prepares"])
async def test_rejected_worker_that_dies_after_a_failed_rollback_starts_the_old_version_with_backoff(fix):
    backend = BootingBackend()
    worker = ProcessSpec(name="worker", command="work", health_command="check", health_interval=1)
    spec = ServiceSpec(image="shop", processes=(worker,))
    async with running_service(backend, replicas=1, spec=spec) as (service, _):
        await service.deployer.deploy(DeploymentRequest(bake=60))
        (replica,) = service.pool.replica_set.workers
        await wait_until(lambda: replica.version.number == 2, within=10)
        await advance_time(1)

        async def crash_old_workers(seconds):
            for _ in range(seconds * 5):
                kill(backend, 1, replica.hostname)
                await advance_time(0.2)

        backend.boot_seconds = lambda _: NEVER
        await start_rollback(service)
        await crash_old_workers(30)
        await wait_for_stage(service, "failed")

        async def pull_slowly(*args, resolve=backend.resolve, **options):
            await asyncio.sleep(5)
            return await resolve(*args, **options)

        if fix == "prepares":
            backend.resolve = pull_slowly
        if fix:
            await configure(service, spec.model_copy(update={"image": "shop:3"}), page_requests=())
            await advance_time(1)
            assert (service.desired.preparing is not None) is (fix == "prepares")
        starts = len(list_started_workers(backend, 1))
        kill(backend, 2, replica.hostname)
        await crash_old_workers(30)
        assert 1 < len(list_started_workers(backend, 1)) - starts < 10

        await advance_time(120)
        assert len(list_started_workers(backend, 2)) == 1


@pytest.mark.parametrize(
    ("stage", "current", "is_rejected"), [("failed", 3, True), ("failed", 2, False), ("done", 3, False)]
)
async def test_version_that_has_succeeded_or_stayed_is_not_rejected(stage, current, is_rejected):
    record = Deployment(id=1, stage=stage, since=to_datetime(0), old=1, new=2)
    assert (
        DesiredService.model_construct(deployments=(record,), current=current).was_rejected(2) is is_rejected
    )


@pytest.mark.parametrize("fix", [SLOW, NEVER], ids=["works", "fails"])
@pytest.mark.parametrize("update_order", ["start-first", "stop-first"])
@pytest.mark.parametrize("ending", ["rejected", "superseded"])
async def test_only_a_rejected_worker_stays_down_while_a_fix_is_deployed(ending, update_order, fix):
    backend = BootingBackend()
    async with deploying_workers(backend, update_order, bake=600 if ending == "superseded" else 0) as (
        service,
        worker,
    ):
        await wait_until(lambda: worker.serving_instance and worker.version.number == 2, within=30)
        await advance_time(1)

        # The workers return only after the web replicas, which take long.
        web_seconds = {1: SLOW, 3: fix}
        backend.boot_seconds = lambda one: (
            QUICK if one.identity.is_worker else web_seconds[one.version.number]
        )
        if ending == "rejected":
            await start_rollback(service)
        spec = service.pool.running_spec.model_copy(update={"image": "shop:3"})
        await configure(service, spec, page_requests=())
        await advance_time(1)

        started = len(list_started_workers(backend, 2))
        kill(backend, 2, worker.hostname)
        await advance_time(2)
        assert backend.list_versions(worker.hostname) == ([1] if ending == "rejected" else [2])

        await wait_for_stage(service, "done" if fix == SLOW else "rolled-back", within=200)
        await advance_time(10)
        assert backend.list_versions(worker.hostname) == [3 if fix == SLOW else 1]
        assert len(list_started_workers(backend, 2)) - started == (ending == "superseded")


async def test_worker_that_was_stopped_first_does_not_start_a_version_that_was_rejected_meanwhile():
    backend = BootingBackend()
    async with deploying_workers(backend, "stop-first") as (service, worker):
        backend.engine.hung.add(worker.serving_instance.id)  # It takes all of its stop timeout.
        await wait_until(lambda: worker.is_in_gap, within=30)

        await start_rollback(service)
        await wait_for_stage(service, "rolled-back")
        assert (list_started_workers(backend, 2), backend.list_versions(worker.hostname)) == ([], [1])


# The test restart of a shared outage


async def test_replica_that_is_being_added_is_no_test_restart():
    backend = BootingBackend()
    async with running_service(backend, replicas=1, spec=SHOP) as (service, recorder):
        backend.boot_seconds = lambda container: SLOW if container.identity.number == 2 else QUICK
        adding = asyncio.create_task(service.pool.add(1))
        await advance_time(1)

        backend.hang("Server-1")
        await wait_until(lambda: recorder.hostnames_for("down") == ["Server-1"], within=6)
        await adding


async def test_start_of_another_version_is_no_test_restart():
    backend = BootingBackend()
    spec = ServiceSpec(image="shop", update_order="stop-first")
    async with running_service(backend, replicas=3, spec=spec) as (service, recorder):
        backend.boot_seconds = lambda _: NEVER
        await service.deployer.deploy(DeploymentRequest(bake=0, batch=1))
        await wait_until(lambda: get_versions(service.pool) == [2, 1, 1], within=5)

        backend.hang("Server-2")
        backend.hang("Server-3")
        await advance_time(12)
        assert len(recorder.hostnames_for("down")) == 1
