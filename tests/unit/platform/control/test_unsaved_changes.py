"""Changes that take effect on a full disk say that they are not saved."""

from typing import Any
from unittest import mock

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.errors import BackendError
from tests.support.control.rig import ControlPlaneRig, ServiceBackend, service_table
from tests.support.fleet.fakes import advance_time

FULL_DISK = BackendError("no space left on device", code=ErrorCode.STORAGE_ERROR)


async def assert_unsaved(world: ControlPlaneRig, path: str, body: Any = None) -> None:
    status, message = await world.admin_request("POST", f"/lb/services/shop/{path}", body)
    assert (status, world.last_error_code) == (500, ErrorCode.STORAGE_ERROR)
    assert str(FULL_DISK) in message

    (logged,) = world.logged(LogCode.REQUEST_FAILED)
    world.log.remove(logged)


async def get_state(world: ControlPlaneRig) -> str:
    state: str = (await world.call("GET", "/shop/status"))["services"][0]["state"]
    return state


@pytest.mark.virtual_time
async def test_scaling_takes_effect_and_is_saved_later(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop", replicas=1))
    with mock.patch.object(ServiceBackend, "write_state", side_effect=FULL_DISK):
        await assert_unsaved(world, "processes/web/scale", {"replicas": 2})
        assert world.running_images() == {"shop": ["shop:1"] * 2}

    await advance_time(5)
    await world.call("POST", "/shop/processes/web/scale", {"replicas": 2})


@pytest.mark.virtual_time
async def test_maintenance_mode_takes_effect(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop", replicas=1))
    with mock.patch.object(ServiceBackend, "write_state", side_effect=FULL_DISK):
        await assert_unsaved(world, "pause", {"maintenance": True})
        assert await get_state(world) == "maintenance"
        await assert_unsaved(world, "resume")
        assert await get_state(world) == "serving"

        # A pause is never saved, so it has nothing to report.
        await world.call("POST", "/shop/pause")
        await world.call("POST", "/shop/resume")
