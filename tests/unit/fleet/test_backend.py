"""The minimal backend interface that a fleet needs."""

import asyncio
import random
from collections.abc import Sequence

import pytest

from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.health.probe.prober import HeartbeatOutcome
from loadbalancer.fleet.model.backend import ArtifactSupport, Backend, complete_backend
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.options import PoolOptions
from loadbalancer.fleet.rules.reason_codes import Reason
from loadbalancer.platform.service.builder import ServiceContext, build_service
from loadbalancer.platform.service.core import Service
from tests.support.fleet.fakes import (
    FakeEventRecorder,
    make_options,
    make_snapshot,
    upstream_names,
    wait_until,
)


class MinimalBackend(Backend):
    """Has replicas that exist only here."""

    def __init__(self) -> None:
        self.running: list[Instance] = []
        self.started = 0

    async def find_instances(self) -> Sequence[Instance]:
        return []

    async def start(self, instance: Instance) -> None:
        self.started += 1
        instance.mark_started(f"{self.started}", "127.0.0.1", self.started)
        self.running.append(instance)

    async def stop(self, instance: Instance, grace: float) -> None:
        self.running.remove(instance)
        instance.mark_exited("stopped")

    async def probe(self, host: str, port: int, spec: ServiceSpec) -> HeartbeatOutcome:
        return None


def make_minimal_fleet(backend: MinimalBackend, recorder: FakeEventRecorder, replicas: int) -> Service:
    return build_service(
        backend,
        backend,
        recorder,
        make_options(PoolOptions(make_snapshot, replicas=replicas, capacity=9)),
        ServiceContext(rng=random.Random(1)),
    )


@pytest.mark.virtual_time
async def test_minimal_backend_runs_fleet() -> None:
    backend = MinimalBackend()
    service = make_minimal_fleet(backend, FakeEventRecorder(), replicas=3)
    await service.open()
    await wait_until(lambda: len(upstream_names(service.pool)) == 3, within=5)
    present = upstream_names(service.pool)
    backend.running[0].mark_exited("killed by SIGKILL")
    await wait_until(lambda: backend.started == 4 and upstream_names(service.pool) == present, within=5)
    await service.close()
    assert backend.running == []


class Images(ArtifactSupport):
    async def free_space(self, retained):
        return True


@pytest.mark.parametrize("bases", [(MinimalBackend, Images), (Images, MinimalBackend)])
async def test_backend_keeps_its_own_members_and_gets_the_other_defaults(bases):
    backend = complete_backend(type("Cloud", bases, {})())
    assert await backend.free_space(()) is True
    assert (backend.volume_seeder(), backend.can_exec) == (None, False)


class CrashingBackend(MinimalBackend):
    """Has replicas that end at once, and tells their output a little later."""

    async def start(self, instance: Instance) -> None:
        await super().start(instance)
        instance.mark_exited("exited with code 1", None)
        asyncio.get_running_loop().call_later(1.0, instance.mark_exited, "", "no database")


@pytest.mark.virtual_time
async def test_failed_start_includes_late_output() -> None:
    backend, recorder = CrashingBackend(), FakeEventRecorder()
    service = make_minimal_fleet(backend, recorder, replicas=1)
    await service.open()
    await wait_until(lambda: bool(recorder.hostnames_for("down")), within=5)
    reason = next(why for event, _, why in recorder.lines if event == "down")
    assert "exited with code 1" in str(reason)
    assert Reason.from_source(reason or "").output == "no database"
    await service.close()
