"""One load balancer's part in a change that it shares with those of a Compose project's other services."""

import asyncio
from typing import Any

import pytest

from loadbalancer.platform.plan import change_groups
from tests.support.control.rig import ControlPlaneRig
from tests.support.fleet.fakes import advance_time

pytestmark = pytest.mark.slow

CHANGE = "/lb/projects/shop/changes/abc"

EDITS = [{"image": "web:2", "replicas": 2}, {"response-timeout": 5}, {"replicas": 2}]
"""New code, a request setting, and a scaling setting, which needs no version."""


async def up(world: ControlPlaneRig, edit: dict[str, Any], shared_change: str = "abc") -> Any:
    options = {"image": "web:1", "replicas": 1, "bake": 1, **edit}
    body = {"services": {"web": {"options": options}}, "shared_change": shared_change}
    status, result = await world.admin_request("PUT", "/lb/projects/shop", body)
    assert status == 200, result
    return result


async def start(world: ControlPlaneRig, **options: Any) -> None:
    await world.start("", backend="docker")
    await up(world, options, "")
    await world.settle()


async def is_ready(world: ControlPlaneRig) -> bool:
    async with asyncio.timeout(900):
        while (stage := (await world.admin_request("GET", CHANGE))[1]["stage"]) == "working":
            await advance_time(1)
    return bool(stage == "ready")


async def decide(world: ControlPlaneRig, failure: str) -> None:
    assert (await world.admin_request("PUT", CHANGE, {"failure": failure}))[0] == 200
    await world.settle()


def observe(world: ControlPlaneRig) -> tuple[object, ...]:
    controller = world.controllers["web"]
    return (
        world.running_images(),
        controller.service.desired.current,
        controller.published.settings.response_timeout,
    )


async def get_last_change(world: ControlPlaneRig) -> Any:
    return (await world.call("GET", "/web/versions"))["last_change"]


@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.virtual_time
async def test_a_failure_elsewhere_leaves_everything_as_it_was(world: ControlPlaneRig, edit: Any) -> None:
    await start(world)
    before = observe(world)

    await up(world, edit)
    assert await is_ready(world)
    await advance_time(30)
    await decide(world, "the change of admin has failed")
    await decide(world, "")

    assert observe(world) == before
    assert "the change of admin has failed" in await world.get_config_errors()
    assert (await get_last_change(world)).items() >= {"id": "abc", "has_failed": True}.items()


@pytest.mark.virtual_time
async def test_a_change_waits_for_its_decision_across_a_restart(world: ControlPlaneRig) -> None:
    await start(world)
    await up(world, {"image": "web:2"})
    await world.restart("kill", backend="docker")
    await advance_time(30)
    assert await is_ready(world)
    assert world.controllers["web"].service.desired.current == 1

    await decide(world, "")
    assert world.running_images() == {"web": ["web:2"]}
    assert (await get_last_change(world)).items() >= {"id": "abc", "is_reversible": True}.items()


@pytest.mark.virtual_time
async def test_a_failed_part_is_never_ready(world: ControlPlaneRig) -> None:
    await start(world)
    await up(world, {"image": "bad:2"})
    assert not await is_ready(world)

    await decide(world, "")
    assert world.running_images() == {"web": ["web:1"]}


@pytest.mark.virtual_time
async def test_an_unchanged_service_takes_no_part(world: ControlPlaneRig) -> None:
    await start(world)
    await up(world, {})
    assert await is_ready(world)

    await decide(world, "the change of admin has failed")
    assert not await world.get_config_errors()
    assert (await get_last_change(world))["id"] is None


@pytest.mark.virtual_time
async def test_a_version_that_has_run_on_its_own_data_stays(world: ControlPlaneRig) -> None:
    await start(world, volume="data:/data")
    await up(world, {"image": "web:2", "volume": "data:/data"})
    assert await is_ready(world)
    await decide(world, "the change of admin has failed")

    assert world.running_images() == {"web": ["web:2"]}
    assert (await get_last_change(world))["has_failed"]


@pytest.mark.virtual_time
async def test_a_change_whose_client_has_died_is_undone(
    world: ControlPlaneRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(change_groups, "REMOTE_TIMEOUT_SECONDS", 20)
    await start(world)
    await up(world, {"image": "web:2"})
    assert await is_ready(world)

    await advance_time(30)
    await decide(world, "")
    assert world.running_images() == {"web": ["web:1"]}


@pytest.mark.parametrize(("failure", "image"), [("", "web:1"), ("the rollback of admin has failed", "web:2")])
@pytest.mark.virtual_time
async def test_a_rollback_waits_for_its_decision_too(
    world: ControlPlaneRig, failure: str, image: str
) -> None:
    await start(world)
    await up(world, {"image": "web:2"})
    await decide(world, "")

    await world.call("POST", "/web/rollback", {"shared_change": "abc"})
    assert await is_ready(world)
    assert world.controllers["web"].service.desired.current == 2

    await decide(world, failure)
    assert world.running_images() == {"web": [image]}
    assert (await get_last_change(world))["is_reversible"] is bool(failure)


@pytest.mark.parametrize("request_body", [{}, {"scope": "service"}, {"shared_change": "def"}])
@pytest.mark.virtual_time
async def test_the_next_rollback_finishes_one_whose_client_has_died(
    world: ControlPlaneRig, request_body: dict[str, str]
) -> None:
    await start(world)
    await up(world, {"image": "web:2"})
    await decide(world, "")
    await world.call("POST", "/web/rollback", {"shared_change": "abc"})
    assert await is_ready(world)

    await world.call("POST", "/web/rollback", request_body)
    if "shared_change" in request_body:
        await advance_time(30)
        assert world.controllers["web"].service.desired.current == 2
        await world.admin_request("PUT", CHANGE.replace("abc", "def"), {"failure": ""})
    await world.settle()

    assert world.running_images() == {"web": ["web:1"]}
    assert world.controllers["web"].service.desired.current == 1


@pytest.mark.parametrize("shared_change", ["", "def"])
@pytest.mark.virtual_time
async def test_the_next_up_finishes_such_a_change(world: ControlPlaneRig, shared_change: str) -> None:
    await start(world)
    await up(world, {"image": "web:2"})

    await up(world, {"image": "web:2"}, shared_change)
    await world.admin_request("PUT", "/lb/projects/shop/changes/def", {"failure": ""})
    await world.settle()
    assert world.running_images() == {"web": ["web:2"]}
