"""An adopted replica may be busy with a request of the previous load balancer."""

from contextlib import asynccontextmanager

import pytest

from loadbalancer.fleet.rules.reason_codes import ReasonCode
from tests.support.fleet.fakes import FakeBackend, advance_time, make_service, wait_until


class PausedBackend(FakeBackend):
    """The containers that it finds have been paused."""

    async def find_instances(self):
        instances = await super().find_instances()
        for instance in instances:
            self.engine.hung.add(instance.id)
            instance.set_paused(True)
        return instances


@asynccontextmanager
async def adopted_replica(backend_type=FakeBackend):
    first_backend = FakeBackend()
    previous, _ = make_service(first_backend, replicas=1)
    await previous.open()
    await wait_until(lambda: previous.pool.snapshot.upstreams, within=5)
    (upstream,) = previous.pool.snapshot.upstreams
    await previous.close(keep=True)

    backend = backend_type(engine=first_backend.engine)
    service, _ = make_service(backend, replicas=1)
    await service.open([upstream.address])
    try:
        yield backend, service.pool
    finally:
        await service.close()


@pytest.mark.virtual_time
async def test_replica_leaves_the_rotation_and_returns_without_a_restart():
    async with adopted_replica() as (backend, pool):
        backend.hang("Server-1")
        await advance_time(25)
        assert not pool.snapshot.upstreams

        backend.engine.hung.clear()
        await wait_until(lambda: pool.snapshot.upstreams, within=3)
        assert backend.started == backend.stops == []


@pytest.mark.virtual_time
async def test_replica_that_never_responds_is_replaced_after_the_response_timeout():
    async with adopted_replica() as (backend, _):
        backend.hang("Server-1")
        assert await wait_until(lambda: backend.started, within=65) >= 60


@pytest.mark.virtual_time
async def test_replica_that_hangs_after_a_passed_heartbeat_is_replaced_at_once():
    async with adopted_replica() as (backend, _):
        await advance_time(2)
        backend.hang("Server-1")
        assert await wait_until(lambda: backend.started, within=65) < 5


@pytest.mark.virtual_time
async def test_paused_replica_leaves_the_rotation_before_a_heartbeat_times_out():
    async with adopted_replica(PausedBackend) as (_, pool):
        await advance_time(0.1)
        assert not pool.snapshot.upstreams
        assert pool.replica_set.get_member("Server-1").reason.code is ReasonCode.CONTAINER_PAUSED
