"""Rejected commands and starts leave the state unchanged."""

from unittest import mock

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.errors import BackendError
from tests.support.control.rig import ControlPlaneRig, service_table


@pytest.mark.virtual_time
async def test_rejects_deployment_when_state_write_fails(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    with mock.patch.object(
        world.lb.backends["shop"], "write_state", side_effect=BackendError("the disk is full")
    ):
        status, message = await world.admin_request("POST", "/lb/deploy", {"image": "shop:2", "bake": 0})
    assert status == 500
    assert "the disk is full" in message
    [logged] = world.logged(LogCode.REQUEST_FAILED)
    world.log.remove(logged)  # Any other traceback fails the scenario.
    await world.restart("stop")
    await world.settle()
    assert world.running_images() == {"shop": ["shop:1"]}


@pytest.mark.virtual_time
async def test_fresh_start_with_invalid_file_erases_nothing(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    with pytest.raises(SettingsError, match=r"lb\.toml"):
        await world.restart("kill", "[service", fresh=True)
    await world.start()
    assert await world.request("shop") == "shop"
