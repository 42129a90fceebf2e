"""The samples behind the dashboard's totals."""

import pytest

from loadbalancer.platform.status.traffic_sampler import TrafficSampler
from loadbalancer.telemetry.counters import HELD_IN_BURST
from loadbalancer.telemetry.metrics import ServiceMetrics
from tests.support.fleet.fakes import FakeBackend, running_service


@pytest.mark.virtual_time
async def test_requests_held_in_a_burst_count_as_in_flight():
    async with running_service(FakeBackend()) as (service, _):
        metrics = ServiceMetrics()
        metrics.in_flight = 90
        metrics.counters.open_connections[HELD_IN_BURST] = 9000

        sampler = TrafficSampler(service, metrics)
        sampler.sample()

        assert sampler.rates.get_recent().in_flight == 9090
