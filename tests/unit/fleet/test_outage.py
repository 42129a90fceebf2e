"""A service that never starts: retry rate, logging and recovery."""

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.rules.exit_reasons import describe_exit
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.platform.deploy.request import DeploymentRequest
from loadbalancer.platform.service.event_recorder import EventRecorder
from loadbalancer.telemetry.event_stream import EventStream
from loadbalancer.telemetry.metrics import ServiceMetrics
from tests.support.assertions import assert_mentions, get_reason_code
from tests.support.fleet.fakes import (
    FakeBackend,
    advance_time,
    make_service,
    upstream_names,
    wait_until,
)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_outage_retry_rate_is_independent_of_fleet_size() -> None:
    backend = FakeBackend()
    backend.engine.dies_at_once = lambda identity: True
    service, _ = make_service(backend, replicas=60)
    with capture_logs() as logs:
        await service.open()
        await advance_time(600)
        backend.started.clear()
        await advance_time(600)
    assert 40 < len(backend.started) < 120, "about eight times a minute"
    assert len(await service.pool.members()) == 60
    assert get_reason_code(service.problem) is ReasonCode.EXITED
    assert_mentions(service.problem, "Server-1", describe_exit(1))
    errors = [line for line in logs if line["log_level"] == "error"]
    assert [(line.get("code"), line["replicas"]) for line in errors] == [(LogCode.ALL_REPLICAS_FAILED, 60)]
    backend.engine.start_normally()
    await wait_until(lambda: bool(service.pool.snapshot.upstreams), within=60)
    await wait_until(lambda: len(service.pool.snapshot.upstreams) == 60, within=10)
    assert not service.problem
    await service.close()


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_retry_rate_holds_after_scaling_down() -> None:
    backend = FakeBackend()
    backend.engine.dies_at_once = lambda identity: True
    service, _ = make_service(backend, replicas=60)
    await service.open()
    await advance_time(600)
    await service.pool.remove(57)
    await advance_time(1200)
    backend.started.clear()
    await advance_time(600)
    assert 25 < len(backend.started) < 120
    await service.close()


@pytest.mark.virtual_time
async def test_good_deployment_ends_outage() -> None:
    backend = FakeBackend()
    backend.engine.never_ready = lambda container: container.version.number == 1
    service, _ = make_service(backend, start=1.0)
    await service.open()
    await advance_time(300)
    await service.deployer.deploy(DeploymentRequest(command="fixed", bake=5))
    await wait_until(lambda: upstream_names(service.pool) == ["Server-1"], within=1)
    await wait_until(lambda: len(service.pool.snapshot.upstreams) == 3, within=10)
    await wait_until(lambda: service.deployer.describe().state == "done", within=1)
    await service.close()


def test_repeated_failures_are_logged_with_backoff() -> None:
    events = EventStream()
    recorder = EventRecorder(events, ServiceMetrics())
    replica = Replica(ReplicaIdentity("Server-1", 1))

    def fail(times: int, reason: str) -> list[int]:
        """Let starts fail, and return which of the failures in a row the log has."""
        with capture_logs() as logs:
            for attempt in range(times):
                why = Reason(reason, output=f"at {attempt} o'clock")
                replica.down_count += 1
                recorder.on_replica_event("down", replica, why)
                recorder.on_replica_event("starting", replica)
        return [line.get("in_a_row", 1) for line in logs if line.get("code") == LogCode.REPLICA_DOWN]

    assert fail(20, "exited with code 1") == [1, 2, 3, 4, 8, 16]
    assert fail(20, "killed by SIGKILL") == [21, 32], "another reason is news"
    assert events.last_number == 80, "the event stream has all"
