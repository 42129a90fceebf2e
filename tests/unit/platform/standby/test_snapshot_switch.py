"""Switching between snapshot publishers when leadership changes."""

import asyncio

import pytest

from loadbalancer.routing.upstream import Upstream
from loadbalancer.snapshot_publisher import SnapshotPublisher, SnapshotSwitch
from tests.support.fleet.fakes import advance_time, make_snapshot


@pytest.mark.virtual_time
async def test_keeps_old_snapshot_until_new_one_has_upstreams() -> None:
    """Until then, requests go to the replicas that are known."""
    former, following = (SnapshotPublisher(make_snapshot([]), lambda: True) for _ in range(2))
    switch = SnapshotSwitch(former)
    known, adopted = Upstream("Server-1", 1, "fake", 1), Upstream("Server-1", 1, "fake", 2)
    former.publish(make_snapshot([known]))
    done = asyncio.create_task(switch.wait_until_released(former))
    switch.select(following)
    await advance_time(60)
    assert switch.snapshot.upstreams == (known,)
    assert not done.done()
    following.publish(make_snapshot([adopted]))
    await advance_time(0)
    assert switch.snapshot.upstreams == (adopted,)
    await done
