"""What a fleet does while its programs are frozen, on a virtual clock."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import BackendError
from loadbalancer.fleet.freeze import MAX_FREEZE_SECONDS, FreezeTimeoutError, freeze
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.platform.deploy.new_volumes import hold_requests
from loadbalancer.platform.jobs.runner import JobKind, JobRequest
from tests.support.assertions import raises_code
from tests.support.fleet.fakes import (
    FakeBackend,
    advance_time,
    now,
    running_fleet,
    running_service,
    upstream_names,
    wait_until,
)


class FreezingBackend(FakeBackend):
    """A frozen container hangs."""

    @asynccontextmanager
    async def freeze(self, instances: Sequence[Instance], seconds: float) -> AsyncIterator[None]:
        ids = {instance.id for instance in instances}
        self.engine.hung.update(ids)
        try:
            yield
        finally:
            self.engine.hung.difference_update(ids)


@pytest.mark.virtual_time
async def test_heartbeats_count_only_outside_the_freeze() -> None:
    database, web = FreezingBackend(), FreezingBackend()
    async with (
        running_fleet(database) as (pool, events),
        running_fleet(web) as (dependent, dependent_events),
    ):
        async with freeze([pool.freezer], dependents=[dependent.freezer]) as frozen:
            web.hang("Server-1")
            await advance_time(25)
            assert pool.snapshot.paused
            assert pool.freezer.is_holding_requests
            assert not dependent.snapshot.paused

        assert frozen.seconds == pytest.approx(25)
        assert not pool.snapshot.paused
        assert not dependent_events.hostnames_for("missed")

        await wait_until(lambda: dependent_events.hostnames_for("down") == ["Server-1"], within=15)
        assert not events.hostnames_for("missed")


@pytest.mark.virtual_time
async def test_nothing_starts_or_stops_during_a_freeze() -> None:
    backend = FreezingBackend()
    async with running_service(backend) as (service, _):
        pool = service.pool
        assert pool.version is not None
        async with freeze([pool.freezer]):
            backend.started.clear()
            backend.crash("Server-1")
            removal = asyncio.ensure_future(pool.remove(1, ["Server-2"]))
            job = service.jobs.start(JobRequest(JobKind.RUN, "true"), pool.version, 0)
            await advance_time(20)
            assert not backend.started
            assert not backend.stops

        await removal
        await job.started
        await wait_until(lambda: upstream_names(pool) == ["Server-1", "Server-3"], within=5)


@pytest.mark.virtual_time
async def test_a_freeze_includes_an_instance_that_was_starting() -> None:
    backend = FreezingBackend()
    async with running_fleet(backend) as (pool, _):
        backend.crash("Server-1")
        await wait_until(lambda: len(backend.started) == 4, within=1)

        async with freeze([pool.freezer]):
            assert backend.container("Server-1").id in backend.engine.hung


@pytest.mark.virtual_time
async def test_a_start_that_never_ends_fails_the_freeze() -> None:
    async with running_fleet(FreezingBackend()) as (pool, _), pool.replica_set.freeze_gate.admit_change():
        with raises_code(BackendError, ErrorCode.FREEZE_FAILED):
            async with freeze([pool.freezer]):
                pytest.fail("the fleet is frozen")


@pytest.mark.virtual_time
async def test_a_freeze_ends_in_time_and_keeps_the_pause_of_a_user() -> None:
    backend = FreezingBackend()
    async with running_fleet(backend) as (pool, _):
        await pool.pauses.pause(100)
        started_at = now()
        with pytest.raises(FreezeTimeoutError):
            async with freeze([pool.freezer]):
                await asyncio.Future()

        assert now() - started_at == pytest.approx(MAX_FREEZE_SECONDS)
        assert not backend.engine.hung
        assert not pool.freezer.is_holding_requests
        assert pool.snapshot.paused


async def test_stop_for_a_new_mount_is_no_crash_and_refuses_no_command() -> None:
    async with running_fleet(FreezingBackend()) as (pool, _):
        async with hold_requests(pool) as replicas:
            await replicas.stop()
            assert not pool.freezer.list_instances()
            pool.replica_set.check_open()

        assert all(
            replica.serving_instance and not replica.restarts for replica in pool.replica_set.members()
        )
