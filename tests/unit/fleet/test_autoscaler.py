"""The scaler changes the fleet: it grows, shrinks, sleeps and wakes, on a virtual clock."""

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.errors import BadRequestError
from loadbalancer.fleet.autoscaler import RequestDemand
from loadbalancer.fleet.rules.autoscale_policy import AutoscaleOptions, ScalingCause
from loadbalancer.platform.deploy.request import DeploymentRequest
from loadbalancer.platform.state.desired import DesiredService
from tests.support.assertions import raises_code
from tests.support.fleet.fakes import (
    FakeBackend,
    advance_time,
    configure,
    list_missing_fields,
    make_service,
    now,
    running_fleet,
    running_service,
    upstream_names,
    wait_until,
)


class FakeDemand:
    """The requests in flight of a test."""

    def __init__(self, in_flight: int = 0) -> None:
        self.in_flight = in_flight
        self.answered = 0

    def __call__(self) -> RequestDemand:
        return RequestDemand(self.in_flight, self.answered)


def read_desired_state(backend: FakeBackend) -> DesiredService:
    """Return what should run, as it is written down."""
    return DesiredService.parse(backend.engine.saved_state)


ALWAYS_ON = AutoscaleOptions(5.0, max_replicas=10)
SCALE_TO_ZERO = AutoscaleOptions(5.0, min_replicas=0, max_replicas=10, sleep_after=20.0)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_replica_count_follows_load() -> None:
    load = FakeDemand(2)
    async with running_fleet(FakeBackend(), replicas=1, scaling=ALWAYS_ON, demand=load) as (pool, recorder):
        await advance_time(5)
        load.in_flight = 40
        assert await wait_until(lambda: len(upstream_names(pool)) == 8, within=2.2 + 0.1) > 0.5
        load.in_flight = 2
        await wait_until(lambda: len(upstream_names(pool)) == 1, within=125)
        directions = [after > before for before, after, _ in recorder.scalings]
        assert directions == sorted(directions, reverse=True)
        state = pool.autoscaler.describe()
        assert (state["wanted"], state["had"], state["concurrency"]) == (1, 1, 2)
        assert state["reason_code"] == ScalingCause.LOW_LOAD
        assert recorder.scalings[-1][1:] == (1, state["reason"])


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_scale_in_removes_down_then_newest() -> None:
    load, backend = FakeDemand(20), FakeBackend()
    async with running_fleet(backend, replicas=1, scaling=ALWAYS_ON, demand=load) as (pool, recorder):
        await wait_until(lambda: len(upstream_names(pool)) == 4, within=3)
        members = await pool.members()
        oldest, _, third, newest = members
        backend.engine.refuse = lambda identity: "no such image" if identity.hostname == third else None
        backend.crash(third)
        load.in_flight = 13
        await wait_until(lambda: bool(recorder.hostnames_for("gone")), within=130)
        assert recorder.hostnames_for("gone") == [third]
        load.in_flight = 1
        await wait_until(lambda: len(recorder.hostnames_for("gone")) == 3, within=130)
        assert recorder.hostnames_for("gone")[1] == newest
        assert await pool.members() == [oldest]


@pytest.mark.virtual_time
async def test_retries_failed_start_without_extra_replicas() -> None:
    load, backend = FakeDemand(1), FakeBackend()
    async with running_fleet(backend, replicas=1, scaling=ALWAYS_ON, demand=load) as (pool, recorder):
        backend.engine.refuse = lambda identity: "no such image"
        load.in_flight = 1000
        await advance_time(3)
        assert len(await pool.members()) == 10
        backend.engine.refuse = lambda identity: None
        await wait_until(lambda: len(upstream_names(pool)) == 10, within=60)
        assert [after for _, after, _ in recorder.scalings][-1] == 10


@pytest.mark.virtual_time
async def test_does_not_scale_while_no_replica_starts() -> None:
    load, backend = FakeDemand(3), FakeBackend()
    backend.engine.refuse = lambda identity: "no such image"
    service, recorder = make_service(backend, replicas=2, scaling=ALWAYS_ON, demand=load)
    await service.open()
    await advance_time(1)
    load.in_flight = 200  # These requests wait for the two replicas.
    await advance_time(20)
    assert recorder.scalings == []
    await service.close()


@pytest.mark.virtual_time
async def test_manual_removal_holds_for_window() -> None:
    async with running_fleet(
        FakeBackend(), replicas=4, capacity=10, scaling=ALWAYS_ON, demand=FakeDemand(3)
    ) as (pool, _):
        await advance_time(50)
        await pool.remove(1)
        await advance_time(50)
        assert pool.size == 3
        await advance_time(15)
        assert pool.size == 1


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_manual_changes_respect_limits() -> None:
    load = FakeDemand(3)
    async with running_fleet(FakeBackend(), replicas=1, capacity=10, scaling=ALWAYS_ON, demand=load) as (
        pool,
        _,
    ):
        await advance_time(100)
        await pool.add(2)
        added = now()
        await wait_until(lambda: pool.replica_set.count_by_state()["up"] == 1, within=70)
        await wait_until(lambda: sum(pool.replica_set.count_by_state().values()) == 1, within=1)
        assert now() - added >= 59
        with raises_code(BadRequestError, ErrorCode.CAPACITY_EXCEEDED, "10"):
            await pool.add(10)
        with raises_code(BadRequestError, ErrorCode.BELOW_MIN_REPLICAS, "--min-replicas"):
            await pool.remove(1)
        await pool.add(3)
        await pool.remove(2)
        assert len(await pool.members()) == 2
        load.in_flight = 20
        await wait_until(lambda: len(upstream_names(pool)) == 4, within=3)


@pytest.mark.virtual_time
async def test_request_wakes_sleeping_service() -> None:
    load, backend = FakeDemand(), FakeBackend()
    async with running_fleet(backend, replicas=2, scaling=SCALE_TO_ZERO, demand=load) as (pool, recorder):
        await wait_until(lambda: not upstream_names(pool), within=21)
        await wait_until(lambda: not backend.engine.running, within=2)
        assert pool.publisher.asleep
        assert pool.publisher.expects_upstream
        assert pool.autoscaler.describe()["state"] == "asleep"
        await wait_until(lambda: read_desired_state(backend).members == (), within=2)
        await advance_time(1.05)
        load.in_flight = 1
        pool.publisher.request_waits()
        # The start takes 0.2 s, and a heartbeat is sent every 0.05 s.
        assert await wait_until(lambda: bool(upstream_names(pool)), within=0.3) >= 0.2
        assert not pool.publisher.asleep
        assert [scaling[:2] for scaling in recorder.scalings] == [(2, 0), (0, 1)]


@pytest.mark.virtual_time
async def test_retries_failed_wake_up() -> None:
    load, backend = FakeDemand(), FakeBackend()
    async with running_fleet(backend, replicas=1, scaling=SCALE_TO_ZERO, demand=load) as (pool, _):
        await wait_until(lambda: not backend.engine.running, within=22)
        backend.engine.refuse = lambda identity: "no such image"
        load.in_flight = 1
        pool.publisher.request_waits()
        await advance_time(1)
        assert pool.publisher.asleep
        assert pool.autoscaler.describe()["state"] == "waking"
        backend.engine.refuse = lambda identity: None
        await wait_until(lambda: bool(upstream_names(pool)), within=5)


@pytest.mark.virtual_time
async def test_streams_and_short_requests_prevent_sleep() -> None:
    load = FakeDemand(1)
    async with running_fleet(FakeBackend(), replicas=1, scaling=SCALE_TO_ZERO, demand=load) as (
        pool,
        recorder,
    ):
        await advance_time(60)
        load.in_flight = 0
        for _ in range(6):
            load.answered += 1
            await advance_time(15)
        assert upstream_names(pool) == ["Server-1"]
        assert recorder.scalings == []


@pytest.mark.virtual_time
async def test_removal_sleeps_and_deployment_wakes() -> None:
    load, backend = FakeDemand(), FakeBackend()
    async with running_service(backend, replicas=1, scaling=SCALE_TO_ZERO, demand=load) as (
        service,
        recorder,
    ):
        await service.pool.remove(1)
        assert service.pool.publisher.asleep
        await service.deployer.deploy(DeploymentRequest(bake=0.5, env={"A": "1"}))
        await wait_until(lambda: service.deployer.describe().state == "done", within=20)
        assert recorder.scalings[0][:2] == (0, 1)
        assert service.pool.version is not None
        assert service.pool.version.number == 2


@pytest.mark.virtual_time
async def test_sleep_survives_restart() -> None:
    load, backend = FakeDemand(), FakeBackend()
    service, _ = make_service(backend, replicas=1, scaling=SCALE_TO_ZERO, demand=load)
    await service.open()
    await service.deployer.deploy(DeploymentRequest(bake=0.5, env={"A": "1"}))
    await wait_until(lambda: service.deployer.describe().state == "done", within=20)
    await wait_until(lambda: not backend.engine.running, within=60)
    slept = service.pool.version
    await service.close(keep=True)
    assert read_desired_state(backend).members == ()
    async with running_service(backend, replicas=1, scaling=SCALE_TO_ZERO, demand=load) as (second, _):
        await advance_time(5)
        assert backend.engine.running == {}
        assert second.pool.publisher.asleep
        load.in_flight = 1
        second.pool.publisher.request_waits()
        await wait_until(lambda: bool(upstream_names(second.pool)), within=1)
        assert second.pool.version == slept


@pytest.mark.virtual_time
async def test_changed_options_wake_service() -> None:
    backend = FakeBackend()
    async with running_service(
        backend, replicas=1, start=5.0, scaling=SCALE_TO_ZERO, demand=FakeDemand()
    ) as (
        service,
        _,
    ):
        await wait_until(lambda: not backend.engine.running, within=22)
        backend.engine.never_ready = lambda container: container.version.image == "bad"
        await configure(service, spec=ServiceSpec(image="bad", start_timeout=5.0))
        await wait_until(lambda: service.deployer.describe().state == "rolled-back", within=60)
        assert service.pool.running_spec.image != "bad"
        assert list_missing_fields(service) == ["image"]


@pytest.mark.virtual_time
async def test_wakes_when_sleep_is_disabled() -> None:
    backend = FakeBackend()
    backend.engine.saved_state = DesiredService(
        members=(), versions=(ServiceVersion(),), current=1
    ).model_dump_json()
    async with running_fleet(backend, replicas=2, scaling=ALWAYS_ON) as (pool, _):
        await wait_until(lambda: len(upstream_names(pool)) == 1, within=2)


@pytest.mark.virtual_time
async def test_pause_does_not_scale() -> None:
    load = FakeDemand(3)
    async with running_fleet(FakeBackend(), replicas=1, scaling=ALWAYS_ON, demand=load) as (pool, recorder):
        await advance_time(2)
        await pool.pauses.pause(30)
        load.in_flight = 500
        await advance_time(29)
        load.in_flight = 3
        await advance_time(5)
        assert recorder.scalings == []


@pytest.mark.virtual_time
async def test_describes_disabled_autoscaling() -> None:
    async with running_fleet(FakeBackend(), replicas=2) as (pool, _):
        state = pool.autoscaler.describe()
        assert (state["state"], state["target"], state["wanted"], state["had"]) == ("off", None, 2, 2)
        await pool.remove(2)
        assert not pool.publisher.expects_upstream
