"""`scale` while the configuration of its service is being applied."""

import asyncio

import pytest

from loadbalancer.api.error_codes import ErrorCode
from tests.support.control.rig import ControlPlaneRig, service_table


@pytest.mark.parametrize("configured", [3, 5])
@pytest.mark.virtual_time
async def test_apply_sets_the_count_after_scale_has_finished(world: ControlPlaneRig, configured: int) -> None:
    await world.start(service_table("shop", replicas=2))
    scaling = asyncio.create_task(world.call("POST", "/shop/processes/web/scale", {"replicas": 5}))
    replica_set = world.controllers["shop"].pool.replica_set
    await replica_set.wait_until(lambda: len(replica_set.replicas) == 5)
    assert replica_set.size == 2
    assert not (await world.apply(service_table("shop", replicas=configured)))["failures"]
    await scaling
    await world.settle()
    assert world.running_images() == {"shop": ["shop:1"] * configured}


@pytest.mark.virtual_time
async def test_scale_needs_a_first_version(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    await world.apply(service_table("shop") + service_table("api", image="nosuch"))
    status, _ = await world.admin_request("POST", "/lb/services/api/processes/web/scale", {"replicas": 2})
    assert (status, world.last_error_code) == (409, ErrorCode.SERVICE_NOT_STARTED)
