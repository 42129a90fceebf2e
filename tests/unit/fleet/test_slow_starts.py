"""Services that need longer to start than `--start-timeout`, in virtual time."""

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.rules.reason_codes import ReasonCode
from loadbalancer.platform.state.deployment import RollbackCause
from loadbalancer.telemetry.text_log import TextStyle, format_record
from tests.support.assertions import get_reason_code
from tests.support.fleet.deployments import QUICK_DEPLOYMENT, wait_for_stage
from tests.support.fleet.fakes import (
    FakeBackend,
    advance_time,
    make_service,
    now,
    running_service,
    wait_until,
)


def make_slow_backend(seconds: float) -> FakeBackend:
    """Make a backend whose containers are ready so many seconds after their start."""
    backend, since = FakeBackend(), dict[str, float]()
    backend.engine.never_ready = lambda container: now() - since.setdefault(container.id, now()) < seconds
    return backend


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_slow_starter_can_be_deployed_restarted_and_added() -> None:
    backend = make_slow_backend(45)
    service, _ = make_service(backend, replicas=1, start=30.0)
    await service.open()
    await wait_until(lambda: len(service.pool.snapshot.upstreams) == 1, within=100)  # at the second try
    await service.pool.restart("Server-1")
    await service.deployer.deploy(QUICK_DEPLOYMENT)
    await wait_for_stage(service, "done")
    assert len(await service.pool.add(1)) == 2
    await service.close()


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_deployment_start_timeout_persists() -> None:
    backend = FakeBackend()
    async with running_service(backend, replicas=1, start=30.0) as (service, _):
        backend.engine.never_ready = make_slow_backend(100).engine.never_ready
        await service.deployer.deploy(QUICK_DEPLOYMENT)
        await wait_for_stage(service, "rolled-back")
        reason = str(service.deployer.describe().reason)
        assert service.deployer.describe().cause == RollbackCause.START_FAILED
        assert "30 s" in reason
        assert "--start-timeout" in reason
        await service.deployer.deploy(QUICK_DEPLOYMENT.model_copy(update={"start_timeout": 120.0}))
        await wait_for_stage(service, "done", within=200)
        assert service.pool.running_spec.start_timeout == 120
        backend.crash("Server-1")
        await advance_time(1)
        await wait_until(lambda: len(service.pool.snapshot.upstreams) == 1, within=101)


@pytest.mark.virtual_time
async def test_abandoned_successor_gets_stop_timeout() -> None:
    backend = FakeBackend()
    async with running_service(backend, replicas=1, start=3.0, stop=5.0) as (service, _):
        backend.engine.never_ready = lambda container: container.version.number == 2
        await service.deployer.deploy(QUICK_DEPLOYMENT)
        await wait_for_stage(service, "rolled-back")
        assert [grace for _, _, grace in backend.stops] == [5.0]


@pytest.mark.virtual_time
async def test_log_names_the_version_that_is_not_ready_beside_another() -> None:
    backend = FakeBackend()
    async with running_service(backend, replicas=1, start=10.0) as (service, _):
        backend.engine.never_ready = lambda container: container.version.number == 2
        with capture_logs() as logs:
            await service.deployer.deploy(QUICK_DEPLOYMENT)
            await wait_for_stage(service, "rolled-back")

    (record,) = [record for record in logs if record.get("code") == LogCode.REPLICA_NOT_READY]
    line = format_record(record | {"level": "info", "timestamp": "2026-01-31T12:00:00Z"}, TextStyle())
    assert "Server-1 is not ready yet in version 2: " in line


@pytest.mark.virtual_time
async def test_logs_why_replica_is_not_ready() -> None:
    backend = make_slow_backend(20)
    service, _ = make_service(backend, replicas=1)
    with capture_logs() as logs:
        await service.open()
        await advance_time(7)
        (record,) = [record for record in logs if record.get("code") == LogCode.REPLICA_NOT_READY]
        shown = (await service.pool.describe())["replicas"][0]
        assert (record["replica"], shown["state"]) == ("Server-1", "starting")
        for reason in (record["reason"], shown["reason"], service.problem):
            assert get_reason_code(reason) is ReasonCode.HEALTH_CHECK_TIMEOUT
            assert "1 s" in str(reason)
        assert "Server-1" in service.problem
        await advance_time(10)
        assert sum(record.get("code") == LogCode.REPLICA_NOT_READY for record in logs) == 1, "it is said once"
        await advance_time(5)
        shown = (await service.pool.describe())["replicas"][0]
        assert (shown["state"], shown["reason"]) == ("up", None)
    await service.close()
