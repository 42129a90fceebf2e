"""The proxy keeps its settings during a shutdown, so no version with other settings may begin to serve."""

import pytest

from tests.support.control.process_types import start
from tests.support.control.rig import service_table
from tests.support.fleet.fakes import advance_time


@pytest.mark.parametrize(("order", "routed"), [("start-first", [1]), ("stop-first", [])])
@pytest.mark.virtual_time
async def test_switch_waits_for_the_next_start(world, order, routed):
    def list_routed_versions():
        return [upstream.version for upstream in world.controllers["shop"].pool.snapshot.upstreams]

    file = service_table("shop", update_order=order)
    edited = file.replace("shop:1", "shop:2") + 'private = ["/admin"]\n'
    await start(world, file)

    world.engines["shop"].never_ready = lambda container: container.version.number == 2
    await world.apply(edited)
    await advance_time(3)

    # The site serves for as long as workers and jobs take to stop.
    await world.controllers["shop"].service.stop_background()
    world.engines["shop"].never_ready = lambda _: False
    await advance_time(5)
    assert list_routed_versions() == routed

    await world.restart("stop", edited)
    await world.settle()
    assert list_routed_versions() == [2]
