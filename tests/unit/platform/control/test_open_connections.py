"""A change waits for the clients whose connections it closes, and their reconnections count."""

import asyncio

import pytest

from tests.support.control.process_types import start
from tests.support.control.rig import scenario, service_table
from tests.support.fleet.fakes import advance_time, wait_until


@pytest.mark.parametrize(("status", "image"), [(101, "shop:2"), (500, "shop:1")])
@scenario
async def test_reconnections_decide_the_change_of_a_single_replica(world, status, image):
    file = service_table("shop", replicas=1, bake=5, skew_window=10)
    await start(world, file)
    switch = world.lb.directory.services["shop"].switch
    (old,) = switch.snapshot.upstreams
    for _ in range(30):
        old.record_answer(101)
    old.acquire()

    change = asyncio.create_task(world.apply(file.replace("shop:1", "shop:2")))
    await wait_until(lambda: old.overdue, within=120)
    old.release()
    await advance_time(3)

    (new,) = switch.snapshot.upstreams
    for _ in range(30):
        new.record_answer(status)

    await change
    await world.settle()
    assert world.running_images() == {"shop": [image]}
