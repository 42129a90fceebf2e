"""Services that need longer to start than `--start-timeout`, in virtual time."""

from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.rules.reason_codes import ReasonCode
from loadbalancer.platform.state.desired import RollbackCause
from tests.support.error_assertions import get_reason_code
from tests.support.fleet.deployments import QUICK_DEPLOYMENT, wait_for_stage
from tests.support.fleet.fakes import (
    FakeBackend,
    advance_time,
    make_fleet,
    now,
    running_fleet,
    scenario,
    wait_until,
)


def make_slow_backend(seconds: float) -> FakeBackend:
    """Make a backend whose containers are ready so many seconds after their start."""
    backend, since = FakeBackend(), dict[str, float]()
    backend.engine.never_ready = lambda container: now() - since.setdefault(container.id, now()) < seconds
    return backend


@pytest.mark.slow
@scenario
async def test_slow_starter_can_be_deployed_restarted_and_added() -> None:
    backend = make_slow_backend(45)
    fleet, _ = make_fleet(backend, replicas=1, start=30.0)
    await fleet.open()
    await wait_until(lambda: len(fleet.snapshot.upstreams) == 1, within=100)  # at the second try
    await fleet.restart("Server-1")
    await fleet.deploy(QUICK_DEPLOYMENT)
    await wait_for_stage(fleet, "done")
    assert len(await fleet.add(1)) == 2
    await fleet.close()


@pytest.mark.slow
@scenario
async def test_deployment_start_timeout_persists() -> None:
    backend = FakeBackend()
    async with running_fleet(backend, replicas=1, start=30.0) as (fleet, _):
        backend.engine.never_ready = make_slow_backend(100).engine.never_ready
        await fleet.deploy(QUICK_DEPLOYMENT)
        await wait_for_stage(fleet, "rolled-back")
        reason = str(fleet.describe_deployment().reason)
        # The old instance stops responding too, so the failed start leaves the replica down.
        assert fleet.describe_deployment().cause == RollbackCause.REPLICA_DOWN
        assert "30 s" in reason
        assert "--start-timeout" in reason
        await fleet.deploy(replace(QUICK_DEPLOYMENT, start_timeout=120.0))
        await wait_for_stage(fleet, "done", within=200)
        assert fleet.running_spec.start_timeout == 120
        backend.crash("Server-1")
        await advance_time(1)
        await wait_until(lambda: len(fleet.snapshot.upstreams) == 1, within=101)


@scenario
async def test_abandoned_successor_gets_stop_timeout() -> None:
    backend = FakeBackend()
    async with running_fleet(backend, replicas=1, start=3.0, stop=5.0) as (fleet, _):
        backend.engine.never_ready = lambda container: container.version.number == 2
        await fleet.deploy(QUICK_DEPLOYMENT)
        await wait_for_stage(fleet, "rolled-back")
        assert [grace for _, _, grace in backend.stops] == [5.0]


@scenario
async def test_logs_why_replica_is_not_ready() -> None:
    backend = make_slow_backend(20)
    fleet, _ = make_fleet(backend, replicas=1)
    with capture_logs() as logs:
        await fleet.open()
        await advance_time(7)
        (record,) = [record for record in logs if record.get("code") == LogCode.REPLICA_NOT_READY]
        shown = (await fleet.describe())["replicas"][0]
        assert (record["replica"], shown["state"]) == ("Server-1", "starting")
        for reason in (record["reason"], shown["reason"], fleet.problem):
            assert get_reason_code(reason) is ReasonCode.HEALTH_CHECK_TIMEOUT
            assert "1 s" in str(reason)
        assert "Server-1" in fleet.problem
        await advance_time(10)
        assert sum(record.get("code") == LogCode.REPLICA_NOT_READY for record in logs) == 1, "it is said once"
        await advance_time(5)
        shown = (await fleet.describe())["replicas"][0]
        assert (shown["state"], shown["reason"]) == ("up", None)
    await fleet.close()
