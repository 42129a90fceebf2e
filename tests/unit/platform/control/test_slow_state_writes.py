"""A configuration change whose deployment takes several seconds to save."""

import asyncio
from typing import Any
from unittest import mock

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import advance_time


@pytest.mark.virtual_time
async def test_change_is_not_reported_as_failed_before_it_is_saved(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    backend = world.lb.backends["shop"]
    write_state = backend.write_state

    async def write_slowly(*args: Any) -> None:
        await asyncio.sleep(3)
        await write_state(*args)

    with mock.patch.object(backend, "write_state", write_slowly):
        applying = asyncio.create_task(world.apply(service_table("shop", image="shop:2")))
        await advance_time(2)
        assert await world.get_config_errors() == ""
        assert (await applying)["failures"] == []
    await world.settle()
    assert (world.running_images(), world.logged(LogCode.CONFIG_APPLY_FAILED)) == ({"shop": ["shop:2"]}, [])
