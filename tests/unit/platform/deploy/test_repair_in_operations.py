"""A replica that dies or hangs during a long operation is repaired as quickly as at any other time, except
that it waits for a successor that is starting, until half of that successor's `start-timeout` has passed.

Each operation first runs undisturbed, which shows its phases. It then runs again for each of them, with a
fault in that phase. The repair may take longer only in these cases, which `test_lost_instances.py` tests:

- With `stop-first`, or for a single worker with data, two instances must never write at once.
- A cold start's old version must not touch data that the operator may have moved.
- One of several replicas has anonymous volumes, which a container beside the successor would not get.
- A worker's version has been rejected, so it must take no further job.
- While a backup has stopped the writers, nothing may run.
- The version has failed to start again before its replacement began, so it would only hinder that.
"""

import asyncio
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import NamedTuple

import pytest

from loadbalancer.config.service_spec import WEB, ProcessSpec, ServiceSpec
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.instance import InstancePhase
from loadbalancer.fleet.model.unattended_restart import UnattendedRestart
from loadbalancer.platform.deploy.request import DeploymentRequest
from loadbalancer.platform.service.core import Service
from tests.support.fleet.deployments import get_stage, start_rollback
from tests.support.fleet.fakes import advance_time, make_service, now, wait_until
from tests.support.fleet.slow_boots import NEVER, QUICK, SLOW, BootingBackend

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]

START_TIMEOUT = 20
POLL_SECONDS = 0.25
TOLERANCE_SECONDS = 2.0
"""A fault falls anywhere between two health checks, and so does the end of a start."""


class Phase(NamedTuple):
    stage: str
    instances: tuple[tuple[int, str], ...]
    """The version and the phase of each instance of the replica."""


@dataclass
class Scene:
    service: Service
    backend: BootingBackend
    process: str
    has_begun: bool = False
    """Whether the operation is past its own preparations."""

    @property
    def pool(self):
        return self.service.pool

    @property
    def replica(self):
        """The replica that gets the fault."""
        return self.pool.replica_set.select(self.process)[0]

    def begin(self, boot_seconds):
        self.backend.boot_seconds = boot_seconds
        self.has_begun = True

    async def wait_for_deployment(self):
        await self.pool.replica_set.wait_until(lambda: not self.service.deployer.is_running)

    def describe_phase(self):
        instances = tuple((one.version.number, one.phase.value) for one in self.replica.instances)
        return Phase(get_stage(self.service), instances)


# The operations


async def deploy(scene, boot_seconds=lambda _: SLOW, bake=3):
    scene.begin(boot_seconds)
    await scene.service.deployer.deploy(DeploymentRequest(bake=bake, batch=3))
    await scene.wait_for_deployment()


async def deploy_stuck_version(scene):
    def boot_seconds(container):
        is_stuck = container.version.number == 2 and container.identity.process == scene.process
        return NEVER if is_stuck else QUICK

    await deploy(scene, boot_seconds)


async def roll_back(scene):
    await scene.service.deployer.deploy(DeploymentRequest(bake=0, batch=3))
    await scene.wait_for_deployment()

    scene.begin(lambda _: SLOW)
    await start_rollback(scene.service)
    await scene.wait_for_deployment()


async def return_to_stuck_version(scene):
    """Abort a deployment that keeps no reserve, after a migration that the old version cannot start on."""
    await scene.service.deployer.deploy(DeploymentRequest(bake=0, canary=100, batch=3))
    await scene.pool.replica_set.wait_until(lambda: scene.replica.version.number == 2)

    def boot_seconds(container):
        is_stuck = container.version.number == 1 and container.identity.process == scene.process
        return NEVER if is_stuck else QUICK

    scene.begin(boot_seconds)
    await start_rollback(scene.service)
    await scene.wait_for_deployment()


async def restart(scene):
    scene.begin(lambda _: SLOW)
    with suppress(BackendError):  # With `stop-first`, the fault can only hit the new instance.
        await scene.pool.restart(scene.replica.hostname)


async def restart_for_memory(scene):
    scene.begin(lambda _: NEVER)
    with suppress(BackendError):
        await scene.pool.restart_unattended(scene.replica.serving_instance, UnattendedRestart())


async def scale_out(scene):
    scene.begin(lambda _: SLOW)
    count = len(scene.pool.replica_set.select(scene.process))
    await (scene.pool.add(1) if scene.process == WEB else scene.pool.scale(scene.process, count + 1))
    await advance_time(SLOW)


async def scale_in(scene):
    count = len(scene.pool.replica_set.select(scene.process))
    await (scene.pool.add(1) if scene.process == WEB else scene.pool.scale(scene.process, count + 1))
    await advance_time(3)

    scene.begin(lambda _: QUICK)
    last = scene.pool.replica_set.select(scene.process)[-1]
    scene.backend.engine.hung.add(last.serving_instance.id)  # It takes all of its stop timeout.
    if scene.process == WEB:
        await scene.pool.remove(1, [last.hostname])
    else:
        await scene.pool.scale(scene.process, count)
    await advance_time(5)


async def back_up(scene):
    """Stop the writers for a while, in the middle of a deployment."""
    deployment = asyncio.create_task(deploy(scene))
    await advance_time(SLOW - 0.5)

    scene.pool.replica_set.quiesce("backup")
    await advance_time(10)
    scene.pool.replica_set.end_quiescing("backup")
    await deployment


OPERATIONS = [
    deploy,
    deploy_stuck_version,
    roll_back,
    return_to_stuck_version,
    restart,
    restart_for_memory,
    scale_out,
    scale_in,
    back_up,
]


# The runs


@asynccontextmanager
async def running_scene(process, count, **options):
    worker = ProcessSpec(
        name="worker",
        command="work",
        replicas=count,
        health_command="check",
        health_interval=1,
        health_timeout=1,
    )
    spec = ServiceSpec(image="shop", processes=(worker,), start_timeout=START_TIMEOUT, **options)

    backend = BootingBackend()
    service, _ = make_service(backend, replicas=count, spec=spec)
    await service.open()
    await advance_time(15)
    try:
        yield Scene(service, backend, process)
    finally:
        await service.close()


@asynccontextmanager
async def running_operation(scene, operation):
    task = asyncio.create_task(operation(scene))
    while not scene.has_begun:
        assert not task.done(), task.exception()
        await advance_time(POLL_SECONDS)

    yield task
    async with asyncio.timeout(600):
        await task


async def list_phases(scene, operation):
    phases = {}
    async with running_operation(scene, operation) as task:
        while not task.done():
            phases[scene.describe_phase()] = None
            await advance_time(POLL_SECONDS)
    return list(phases)


@asynccontextmanager
async def reaching_phase(scene, operation, phase):
    """Yield in a phase of the operation, and afterwards let the operation end and the fleet settle."""
    async with running_operation(scene, operation) as task:
        while scene.describe_phase() != phase:
            assert not task.done(), phase
            await advance_time(POLL_SECONDS)
        yield
    await advance_time(SLOW + 3)


def inject_fault(backend, container, fault):
    if fault == "kill":
        backend.engine.terminate(container, "killed by SIGKILL")
    else:
        backend.engine.hung.add(container.id)


def has_head_start(scene, victim):
    """Return whether a successor of `victim` is starting, and has had less than half of its timeout."""
    return any(
        now() < scene.backend.started_at.get(instance.id, now()) + START_TIMEOUT / 2
        for instance in scene.replica.instances
        if instance.phase is InstancePhase.STARTING and instance.revision != victim.revision
    )


def is_rejected_by_fault(scene):
    """Return whether the replica is a worker of the version that a running deployment brings."""
    running = scene.service.desired.running
    return scene.process != WEB and running is not None and scene.replica.version.number == running.new


async def measure_repair(scene, fault):
    """Kill or hang the serving instance, and return the seconds until another one serves, and those until
    the last moment at which a successor had its head start.
    """
    replica, backend = scene.replica, scene.backend
    victim = replica.serving_instance

    # The victim's version has just worked, so it can start again, however slow the others are.
    boot_seconds = backend.boot_seconds
    kind = victim.identity, victim.version.number
    backend.boot_seconds = lambda one: (
        QUICK if (one.identity, one.version.number) == kind else boot_seconds(one)
    )

    inject_fault(backend, backend.engine.containers[victim.id], fault)
    failed_at = waited_until = now()
    while replica.serving_instance in (None, victim) and now() < failed_at + 60:
        if has_head_start(scene, victim):
            waited_until = now()
        await advance_time(POLL_SECONDS)
    return now() - failed_at, waited_until - failed_at


@pytest.mark.parametrize("fault", ["kill", "hang"])
@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("process", [WEB, "worker"])
@pytest.mark.parametrize("operation", OPERATIONS)
async def test_repair_waits_for_nothing_but_the_head_start_of_a_successor(operation, process, count, fault):
    async with running_scene(process, count) as scene:
        usual, _ = await measure_repair(scene, fault)
    async with running_scene(process, count) as scene:
        start_seconds, _ = await measure_repair(scene, "kill")
    async with running_scene(process, count) as scene:
        phases = await list_phases(scene, operation)

    phases = [phase for phase in phases if any(state == "serving" for _, state in phase.instances)]
    assert phases

    for phase in phases:
        async with running_scene(process, count) as scene:
            async with reaching_phase(scene, operation, phase):
                if is_rejected_by_fault(scene):
                    continue

                seconds, waited = await measure_repair(scene, fault)
                assert seconds <= max(usual, waited + start_seconds) + TOLERANCE_SECONDS, phase

            replica = scene.replica
            assert [instance.phase for instance in replica.instances] == [InstancePhase.SERVING], phase
            assert len(scene.backend.list_running(replica.hostname)) == 1, phase


@pytest.mark.parametrize("fault", ["kill", "hang"])
@pytest.mark.parametrize("process", [WEB, "worker"])
@pytest.mark.parametrize("operation", [deploy, deploy_stuck_version, roll_back, restart])
async def test_stop_first_never_has_two_writers(operation, process, fault):
    options = {"update_order": "stop-first", "volumes": ("data:/data",)}
    async with running_scene(process, 1, **options) as scene:
        phases = await list_phases(scene, operation)
    assert phases

    for phase in phases:
        async with running_scene(process, 1, **options) as scene:
            async with reaching_phase(scene, operation, phase):
                for container in scene.backend.list_running(scene.replica.hostname):
                    inject_fault(scene.backend, container, fault)

            await wait_until(lambda: scene.replica.serving_instance is not None, within=60)
            assert set(scene.backend.peaks.values()) == {1}, phase
