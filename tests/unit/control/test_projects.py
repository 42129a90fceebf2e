"""Projects that share a load balancer, and that leave it and come back."""

from typing import Any
from unittest import mock

import pytest

from loadbalancer.error_codes import ErrorCode
from tests.unit.control.rig import ControlPlaneRig, ServiceBackend, scenario
from tests.unit.fleet.fakes import advance_time

BACKGROUND: dict[str, Any] = {
    "process": {"worker": {"command": "work"}},
    "cron": {"sweep": {"schedule": "* * * * *", "command": "1"}},
}


async def send_up(world: ControlPlaneRig, project: str, name: str, service: dict[str, Any]) -> Any:
    body = {"services": {name: service}, "names": [name]}
    _, message = await world.admin_request("PUT", f"/lb/projects/{project}", body)
    await world.settle()
    return message


async def up(world: ControlPlaneRig, project: str, name: str = "web", **options: Any) -> Any:
    options = {"image": f"{project}:1", "host": project, "replicas": 1, **options}
    return await send_up(world, project, name, {"options": options})


async def down(world: ControlPlaneRig, project: str) -> None:
    status, message = await world.admin_request("DELETE", f"/lb/projects/{project}?services=web")
    assert (status, message["failures"]) == (200, [])
    await world.settle()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["", "kill"])
@scenario
async def test_last_version_stays_down_while_new_code_is_uploaded(world: ControlPlaneRig, how: str) -> None:
    await world.start("")
    await up(world, "shop", **BACKGROUND)
    await down(world, "shop")
    runs = len(world.migrations)

    options = {"host": "shop", "replicas": 1, **BACKGROUND}
    service = {"options": options, "source": "build", "code": {"digest": "a" * 64}}
    loader = mock.Mock(platform=mock.AsyncMock(return_value="linux/amd64"))
    with mock.patch.object(ServiceBackend, "image_loader", return_value=loader):
        result = await send_up(world, "shop", "web", service)
    assert result["uploads"] == ["web"], result
    if how:
        await world.restart(how)
    await advance_time(130)
    assert not world.running_images()
    assert len(world.migrations) == runs

    await up(world, "shop", image="shop:2", **BACKGROUND)
    await advance_time(130)
    assert {*world.running_images()["web"]} == {"shop:2"}
    assert [process.up for process in world.controllers["web"].fleet.describe_processes()] == [1, 1]
    assert len(world.migrations) > runs


@scenario
async def test_removed_service_belongs_to_its_project_until_forgotten(world: ControlPlaneRig) -> None:
    await world.start("")
    await up(world, "shop", env=["KEY=secret"])
    await down(world, "shop")
    await world.restart("kill")

    assert "loadbalancer forget web" in await up(world, "blog")
    assert world.last_error_code is ErrorCode.SERVICE_IN_USE
    assert not world.running_images()

    assert (await world.admin_request("DELETE", "/lb/retired/web"))[0] == 200
    await up(world, "blog")
    assert world.running_images() == {"web": ["blog:1"]}


@scenario
async def test_change_on_shared_server_must_name_its_service(world: ControlPlaneRig) -> None:
    await world.start("")
    await up(world, "shop", "shop")
    assert (await world.admin_request("POST", "/lb/resume"))[0] == 200
    await up(world, "blog", "blog")

    status, _ = await world.admin_request("POST", "/lb/deploy", {"image": "blog:2"})
    assert (status, world.last_error_code) == (400, ErrorCode.SERVICE_REQUIRED)
    assert (await world.admin_request("GET", "/lb/versions"))[0] == 200
    await world.call("POST", "/blog/deploy", {"image": "blog:2", "bake": 0})
    await world.settle()
    assert world.running_images() == {"shop": ["shop:1"], "blog": ["blog:2"]}


@scenario
async def test_sample_service_does_not_return_with_a_changed_option(world: ControlPlaneRig) -> None:
    await world.start("")
    await up(world, "shop")
    await world.restart("stop", heartbeat_interval=3)
    await world.settle()
    assert world.running_images() == {"web": ["shop:1"]}
