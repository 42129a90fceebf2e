"""A service whose removal fails is retried like any other failed step."""

from unittest import mock

import pytest

from loadbalancer.errors import BackendError
from loadbalancer.platform.service.core import Service
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import advance_time


@pytest.mark.virtual_time
async def test_failed_removal_backs_off_and_is_logged_once(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop") + service_table("api"))
    with mock.patch.object(Service, "retire", side_effect=BackendError("refused")) as retire:
        assert (await world.apply(service_table("shop")))["failures"] == ["api: refused"]
        await advance_time(20)
    assert 2 < retire.call_count < 8
    assert len([record for record in world.log if record.get("reason") == "api: refused"]) == 1
    await advance_time(40)
    assert [*world.controllers] == ["shop"]
