"""The control plane connects each fleet to the workers and to the metrics."""

import asyncio

import pytest

from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import advance_time


@pytest.mark.virtual_time
async def test_pause_waits_for_workers_and_appears_in_metrics(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    acknowledged = asyncio.Event()

    async def wait_for_ack() -> None:
        await acknowledged.wait()

    registry = world.lb.directory
    registry.pause_ack_waiters.append(wait_for_ack)
    pausing = asyncio.create_task(world.call("POST", "/shop/pause", {"seconds": 100}))
    await advance_time(0.5)
    assert not pausing.done()
    acknowledged.set()
    await advance_time(0.1)
    assert pausing.done()
    await pausing

    read_sample = registry.services["shop"].metrics.registry.get_sample_value
    assert 99 < (read_sample("lb_pause_left_seconds") or 0) < 100
    assert read_sample("lb_replicas_wanted") == read_sample("lb_replicas", {"state": "up"}) == 1
