"""Starts of more replicas than may boot at once, in virtual time."""

import asyncio

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import BackendError
from loadbalancer.fleet.health.probe.prober import HeartbeatNotReady
from tests.support.fleet.fakes import (
    FakeBackend,
    advance_time,
    make_service,
    now,
    running_fleet,
    upstream_names,
    wait_until,
)


def share_one_core(backend):
    """Make each boot need the only core for a second, so that 50 at once would outlast `start-timeout`."""
    ready_at = {}

    def is_booting(container):
        finish = max([now(), *ready_at.values()]) + 1
        return now() < ready_at.setdefault(container.id, finish)

    backend.engine.never_ready = is_booting


@pytest.mark.virtual_time
async def test_waiting_for_a_turn_uses_none_of_the_start_timeout():
    backend = FakeBackend()
    async with running_fleet(backend, replicas=1, start=30.0) as (pool, _):
        share_one_core(backend)
        assert len(await pool.add(50)) == 51


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_large_first_start_needs_no_second_attempt():
    backend = FakeBackend()
    share_one_core(backend)
    service, _ = make_service(backend, replicas=50, start=30.0)
    await service.open()
    await advance_time(60)

    assert len(service.pool.snapshot.upstreams) == len(backend.started) == 50
    await service.close()


@pytest.mark.virtual_time
async def test_a_hopeless_add_fails_after_one_timeout_and_delays_no_replacement():
    backend = FakeBackend()
    async with running_fleet(backend, replicas=1, start=30.0) as (pool, _):
        backend.engine.never_ready = lambda container: container.identity.number != 1
        started_at = now()
        adding = asyncio.create_task(pool.add(50))
        await advance_time(5)

        backend.crash("Server-1")
        await wait_until(lambda: not upstream_names(pool), within=1)
        await wait_until(lambda: upstream_names(pool) == ["Server-1"], within=2)

        with pytest.raises(BackendError) as failure:
            await adding
        assert failure.value.code is ErrorCode.START_TIMEOUT
        assert 30 <= now() - started_at < 33


class QuorumBackend(FakeBackend):
    async def probe(self, host, port, spec):
        return HeartbeatNotReady("it waits for its peers") if len(self.engine.running) < 20 else None


@pytest.mark.virtual_time
async def test_replicas_that_wait_for_their_peers_let_them_boot():
    async with running_fleet(QuorumBackend(), replicas=20) as (pool, _):
        assert len(upstream_names(pool)) == 20
