"""Abandoned requests reach the metrics and the status, and are a problem only if nearly all are."""

import pytest

from loadbalancer.platform.endpoints import serializers
from loadbalancer.platform.status.diagnosis import ServiceStatus
from loadbalancer.platform.status.traffic_sampler import TrafficSampler
from loadbalancer.telemetry.metrics import ServiceMetrics
from tests.support.fleet.fakes import FakeBackend, advance_time, running_service


@pytest.mark.parametrize(
    ("abandoned", "served", "is_overload"), [(50, 1, True), (80, 20, False), (3, 0, False)]
)
@pytest.mark.virtual_time
async def test_abandoned_requests_are_reported(abandoned, served, is_overload):
    async with running_service(FakeBackend()) as (service, _):
        metrics = ServiceMetrics()
        sampler = TrafficSampler(service, metrics)
        sampler.start()
        for status in [499] * abandoned + [200] * served:
            metrics.record_request("Server-1", status, 3.0)
        await advance_time(1)
        sampler.sample()

        traffic = serializers.serialize_traffic(sampler.rates.get_replica_traffic("Server-1"))
        assert (traffic["abandoned"], traffic["errors"]) == (abandoned, 0)
        assert b'lb_abandoned_requests_total{replica="Server-1"} %d' % abandoned in metrics.render()

        diagnosis = sampler.monitor.get_diagnosis()
        assert diagnosis.state is (ServiceStatus.IMPAIRED if is_overload else ServiceStatus.SERVING)
        assert ("add 1" in diagnosis.hint and "max-concurrency" in diagnosis.hint) is is_overload


@pytest.mark.virtual_time
async def test_replica_on_probation_is_named():
    async with running_service(FakeBackend()) as (service, _):
        sampler = TrafficSampler(service, ServiceMetrics())
        sampler.start()
        monitor = sampler.monitor
        service.pool.snapshot.upstreams[1].work.stall.begin_probation(1.0)

        diagnosis = monitor.get_diagnosis()
        assert (diagnosis.state, diagnosis.affected_replica) == (ServiceStatus.IMPAIRED, "Server-2")
        assert "stuck" in diagnosis.hint
