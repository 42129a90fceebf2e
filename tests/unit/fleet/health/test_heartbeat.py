"""What a replica's earlier heartbeats and its traffic mean for the next heartbeat."""

import pytest

from loadbalancer.fleet.health.probe.prober import HeartbeatMiss, HeartbeatNotReady
from loadbalancer.fleet.model.replica_load import ReportedLoad
from tests.support.fleet.fakes import FakeBackend, advance_time, run, running_fleet, scenario, upstream_names

TIMEOUT = HeartbeatMiss("heartbeat timed out", timed_out=True)
NOT_READY = HeartbeatNotReady("heartbeat returned 503")


class SlowHeartbeatBackend(FakeBackend):
    """Its heartbeats take long enough for requests to complete meanwhile."""

    async def probe(self, host, port, spec):
        await advance_time(0.3)
        return await super().probe(host, port, spec)


async def serve_requests(upstream, seconds):
    for _ in range(seconds * 10):
        upstream.acquire()
        await advance_time(0.1)
        upstream.successes += 1
        upstream.release()


@pytest.mark.parametrize(
    ("outcome", "expected"),
    [(TIMEOUT, set()), (HeartbeatMiss("heartbeat returned 500"), {"Server-1"})],
    ids=["timeout", "500"],
)
def test_successful_requests_excuse_only_a_timeout(outcome, expected):
    async def body():
        backend = SlowHeartbeatBackend()
        async with running_fleet(backend) as (fleet, recorder):
            backend.engine.reports[backend.container("Server-1").id] = outcome
            await serve_requests(fleet.snapshot.upstreams[0], 6)

            assert set(recorder.hostnames_for("missed")) == expected
            assert set(recorder.hostnames_for("down")) == expected

    run(body())


@pytest.mark.parametrize(
    ("report", "load"),
    [(ReportedLoad.OVERLOADED, "overloaded"), (ReportedLoad.DRAINING, "draining"), (NOT_READY, "unready")],
)
def test_excused_timeout_keeps_the_reported_load(report, load):
    async def body():
        backend = SlowHeartbeatBackend()
        async with running_fleet(backend) as (fleet, _):
            upstream, loads = fleet.snapshot.upstreams[0], []
            for outcome in (report, TIMEOUT, None, TIMEOUT):
                backend.engine.reports[backend.container("Server-1").id] = outcome
                await serve_requests(upstream, 3)
                loads.append((await fleet.describe())["replicas"][0]["load"])

            assert loads == [load, load, "normal", "normal"]

    run(body())


@scenario
async def test_each_unready_period_gets_the_whole_start_timeout():
    backend = FakeBackend()
    async with running_fleet(backend, start=30.0) as (fleet, recorder):
        for outcome in (NOT_READY, None, NOT_READY, None):
            backend.engine.reports[backend.container("Server-1").id] = outcome
            await advance_time(20)

            assert recorder.hostnames_for("down") == []
            assert ("Server-1" in upstream_names(fleet)) is (outcome is None)
