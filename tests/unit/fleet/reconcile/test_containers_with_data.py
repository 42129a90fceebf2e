"""A second container takes the place of a running one only if that has no data."""

import asyncio
from contextlib import nullcontext
from functools import partial

import pytest

from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.identity import ReplicaIdentity
from tests.support.fleet.fakes import FakeBackend, advance_time, now, running_fleet, running_service
from tests.support.fleet.programs import COMPOSE, TIMED_OUT, Program, ProgramBackend, returning, with_worker

pytestmark = [pytest.mark.usefixtures("no_tracebacks"), pytest.mark.virtual_time]


def make_backend(*, has_data, is_resumable=True):
    inspector = {"is_resumable": lambda: is_resumable, "has_data": returning(has_data)}
    return ProgramBackend(Program(inspector=inspector, boot_seconds=1))


@pytest.mark.parametrize(
    ("has_data", "is_resumable", "overlaps"), [(False, True, True), (True, True, False), (True, False, True)]
)
async def test_restart_overlaps_only_without_data(has_data, is_resumable, overlaps):
    backend = make_backend(has_data=has_data, is_resumable=is_resumable)
    async with running_fleet(backend, replicas=1) as (pool, _):
        old = backend.program()
        await pool.restart("Server-1")
        await advance_time(10)

        assert (backend.program().started_at < old.signaled_at) == overlaps
        assert not backend.suspended


@pytest.mark.parametrize(
    ("has_data", "replicas", "overlaps", "stop_timeout"),
    [(False, 1, True, 5), (True, 1, False, 0), (True, 2, False, 5)],
)
async def test_hung_container_with_data_is_killed_at_once_only_if_the_site_waits(
    has_data, replicas, overlaps, stop_timeout
):
    backend = make_backend(has_data=has_data)
    async with running_fleet(backend, replicas=replicas, stop=5.0):
        hung = backend.program()
        hung.heartbeat, hung.stop_seconds = TIMED_OUT, 60
        await advance_time(60)

        assert (backend.program().started_at < hung.killed_at) == overlaps
        assert [grace for _, _, grace in backend.stops] == [stop_timeout]


@pytest.mark.parametrize(("has_data", "containers"), [(False, 3), (True, 2)])
async def test_busy_container_with_data_gets_no_temporary_replacement(has_data, containers):
    backend = make_backend(has_data=has_data)
    async with running_service(backend, replicas=2):
        backend.instance().upstream.work.reported["proxy"] = now()
        backend.program().heartbeat = TIMED_OUT
        await advance_time(30)

        assert len(backend.engine.containers) == containers


async def test_stopped_container_waits_until_another_one_has_served():
    backend = make_backend(has_data=True)
    async with running_fleet(backend, replicas=1):
        crashed = backend.instance()
        backend.start = partial(FakeBackend.start, backend)  # A new container, as for a copy of the data.
        backend.next_program.boot_seconds = 10
        backend.crash("Server-1")

        await advance_time(5)
        assert backend.instance() is not crashed
        assert crashed.id in backend.suspended
        await advance_time(10)
        assert not backend.suspended


@pytest.mark.parametrize(
    ("has_data", "spec", "failures", "succeeds"),
    [
        (True, None, 2, True),
        (True, None, 3, False),
        (False, COMPOSE, 1, True),
        (False, ServiceSpec(update_order="stop-first"), 1, False),
    ],
)
async def test_restart_in_place_fails_only_if_a_new_container_fails_too(has_data, spec, failures, succeeds):
    backend = make_backend(has_data=has_data)
    start, lifetimes = backend.start, iter([0.1] * failures)

    async def start_or_fail(instance):
        backend.next_program.lifetime = next(lifetimes, None)
        await start(instance)

    async with running_fleet(backend, replicas=1, spec=spec) as (pool, _):
        backend.start = start_or_fail
        with nullcontext() if succeeds else pytest.raises(BackendError):
            await pool.restart("Server-1")
        assert (pool.replica_set.replicas[0].serving_instance is not None) == succeeds


class SavingBackend(ProgramBackend):
    """Its programs save their data when they stop, and those of `writers` also before."""

    def __init__(self, writers=()):
        super().__init__(Program(boot_seconds=1, stop_seconds=2))
        self.writers, self.launched = writers, []

    async def start(self, instance):
        async def has_data():
            return instance.exited.done() or self.launched.index(instance) in self.writers

        self.launched.append(instance)
        self.next_program.inspector = {"is_resumable": lambda: True, "has_data": has_data}
        await super().start(instance)
        if instance.reuses_kept:
            instance.mark_reused()


@pytest.mark.parametrize(
    ("replicas", "fresh", "order", "reused"),
    [
        (1, False, "start-first", [False, True]),
        (1, True, "start-first", [False]),
        (1, False, "stop-first", [False]),
        (2, False, "start-first", [False]),
    ],
)
async def test_restart_returns_to_the_only_container_if_it_saves_late(replicas, fresh, order, reused):
    backend = SavingBackend()
    async with running_fleet(backend, replicas=replicas, spec=ServiceSpec(update_order=order)) as (pool, _):
        await pool.restart("Server-1", fresh=fresh)
        assert [instance.is_reused for instance in backend.launched[replicas:]] == reused

        await advance_time(10)
        backend.crash("Server-1")
        await advance_time(10)
        assert not backend.instance().reuses_kept


@pytest.mark.parametrize(("writers", "lifetime", "starts"), [([1], None, 2), ([], 0.1, 3)])
async def test_restart_fails_if_it_cannot_return_to_data_that_was_saved_late(writers, lifetime, starts):
    backend = SavingBackend(writers)
    async with running_fleet(backend, replicas=1) as (pool, _):
        restart = asyncio.ensure_future(pool.restart("Server-1"))
        await advance_time(2)
        backend.next_program.lifetime = lifetime

        with pytest.raises(BackendError, match="without the data"):
            await restart
        assert len(backend.launched) == starts
        assert pool.replica_set.replicas[0].serving_instance is backend.launched[1]


async def test_restart_does_not_wait_for_the_exit_of_a_worker():
    backend = SavingBackend()
    async with running_fleet(backend, replicas=1, spec=with_worker()) as (pool, _):
        await advance_time(30)
        old = backend.instance("worker-1")
        await pool.restart("worker-1")
        assert not old.exited.done()


async def test_only_the_next_start_after_a_fresh_restart_leaves_the_files_behind():
    backend = make_backend(has_data=True)
    async with running_fleet(backend, replicas=1) as (pool, _):
        await pool.restart("Server-1", fresh=True)
        assert backend.instance().is_fresh

        backend.crash("Server-1")
        await advance_time(10)
        assert not backend.instance().is_fresh


async def test_scale_prefers_the_name_of_a_kept_container_and_add_does_not():
    backend = make_backend(has_data=True)
    kept = [ReplicaIdentity("taken", 1), ReplicaIdentity("kept", 3)]
    async with running_fleet(backend, replicas=1) as (pool, _):
        backend.list_reusable = lambda version: kept
        assert "kept" not in await pool.add(1)
        await pool.remove(1)

        await pool.scale("web", 2)
        assert [replica.identity for replica in pool.replica_set.replicas][1:] == [kept[1]]
