"""Samples the overdue requests of all replicas, for `status`, a deployment and the choice of `/rm`."""

import asyncio
from collections.abc import Iterable
from typing import NoReturn

from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes

SAMPLE_INTERVAL_SECONDS = 1.0


async def run_reporting(replica_set: ReplicaSet) -> NoReturn:
    while True:
        await replica_set.wait_until(lambda: replica_set.replicas)
        await asyncio.sleep(SAMPLE_INTERVAL_SECONDS)
        sample_unanswered(replica_set.replicas, asyncio.get_running_loop().time())


def sample_unanswered(replicas: Iterable[Replica], now: float) -> None:
    """Bring `InstanceHealth.unanswered` up to date for all serving instances of a pool."""
    upstreams = {
        instance.health.unanswered: instance.upstream
        for replica in replicas
        if (instance := replica.serving_instance) is not None and instance.upstream is not None
    }
    samples = {
        history: RequestOutcomes.from_upstream(own) - history.lifetime for history, own in upstreams.items()
    }

    total = sum(samples.values(), RequestOutcomes())
    for history, sample in samples.items():
        history.record_sample(sample, total - sample, now)
