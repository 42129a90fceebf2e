"""The requests of two versions, which a deployment compares."""

import pytest

from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance, InstancePhase
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes
from loadbalancer.platform.deploy.version_stats import VersionStats
from loadbalancer.routing.upstream import Upstream


def make_serving_replica(version: int) -> tuple[Replica, Upstream]:
    replica = Replica(ReplicaIdentity("s", 1))
    one = Instance(replica.identity, ServiceVersion(number=version), id="i", phase=InstancePhase.SERVING)
    one.upstream = Upstream("s", 1, "h", 1)
    replica.instances.append(one)
    return replica, one.upstream


@pytest.mark.virtual_time
async def test_counts_requests_once_both_versions_serve() -> None:
    (old, to_old), (new, to_new) = make_serving_replica(4), make_serving_replica(5)
    to_old.successes, to_old.failures = 500, 500
    traffic = VersionStats(4, 5)
    traffic.observe([old])
    to_old.successes += 100
    traffic.observe([old, new])
    to_old.successes += 30
    to_new.failures += 3
    assert traffic.get_outcomes() == (RequestOutcomes(30, 0), RequestOutcomes(0, 3))
    traffic.observe([new])
    assert traffic.get_outcomes() == (RequestOutcomes(30, 0), RequestOutcomes(0, 3)), (
        "it has left, and its requests still count"
    )


@pytest.mark.virtual_time
async def test_uses_earlier_requests_when_old_version_has_few() -> None:
    old, to_old = make_serving_replica(4)
    to_old.successes, to_old.failures = 50, 50
    traffic = VersionStats(4, 5)
    traffic.observe([old])
    to_old.failures += 1
    traffic.observe([])
    assert traffic.get_outcomes() == (RequestOutcomes(50, 51), RequestOutcomes())
