"""A load balancer without any service."""

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.control.rig import ControlPlaneRig, service_table


async def up(world: ControlPlaneRig) -> None:
    options = {"image": "shop:1", "host": "shop", "replicas": 1}
    body = {"services": {"shop": {"options": options}}, "names": ["shop"]}
    status, message = await world.admin_request("PUT", "/lb/projects/shop", body)
    assert status == 200, message
    await world.settle()
    assert await world.request("shop") == "shop"


async def remove_last_service(world: ControlPlaneRig) -> None:
    await world.start("")
    await up(world)
    status, message = await world.admin_request("DELETE", "/lb/projects/shop?services=shop")
    assert (status, message["failures"]) == (200, [])
    await world.settle()
    assert not world.running_images()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["", "stop", "kill", "takeover"])
@pytest.mark.virtual_time
async def test_stays_healthy_and_accepts_up(world: ControlPlaneRig, how: str) -> None:
    await remove_last_service(world)
    if how:
        await world.restart(how)
    assert (await world.admin_request("GET", "/lb/health"))[0] == 200
    assert (await world.call("GET", ""))["services"] == []
    assert await world.request("shop") == 404
    await up(world)


@pytest.mark.virtual_time
async def test_accepts_apply(world: ControlPlaneRig) -> None:
    await remove_last_service(world)
    await world.apply(service_table("blog"))
    await world.settle()
    assert await world.request("blog") == "blog"


@pytest.mark.virtual_time
async def test_routes_of_a_service_name_up(world: ControlPlaneRig) -> None:
    await remove_last_service(world)
    for path in ("/rep", "/lb/env", "/lb/services/shop/status"):
        status, message = await world.admin_request("GET", path)
        assert (status, world.last_error_code) == (404, ErrorCode.UNKNOWN_SERVICE), path
        assert "`loadbalancer up` adds one" in message


@pytest.mark.virtual_time
async def test_says_why_the_sample_does_not_start(world: ControlPlaneRig) -> None:
    await remove_last_service(world)
    with capture_logs() as records:
        await world.restart("stop")
    (record,) = (record for record in records if record.get("code") == LogCode.DESIRED_STATE_RESTORED)
    assert "--fresh" in record["remedy"]
