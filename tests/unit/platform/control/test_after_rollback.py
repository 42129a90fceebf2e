"""Commands that follow a deployment which was rolled back."""

import pytest

from loadbalancer.platform.state.desired import MAX_DEPLOYMENTS
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import advance_time
from tests.support.middleware_rig import ANN_ENTRY


def list_middleware(world: ControlPlaneRig) -> list[str]:
    chain = world.lb.directory.build_router(None).services[0].middleware
    return [rule.name for rule in chain.request_middleware] if chain else []


@pytest.mark.virtual_time
async def test_second_rollback_does_not_undo_first(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop", replicas=3))
    for image in ("bad", "shop:2"):
        await world.call("POST", "/shop/deploy", {"image": image, "bake": 0})
        await world.settle()
    for _ in range(2):
        await world.call("DELETE", "/shop/deploy")
        await advance_time(0.1)
    await world.settle()
    assert world.running_images() == {"shop": ["shop:1"] * 3}


@pytest.mark.virtual_time
async def test_failed_change_stays_unapplied_after_manual_deployment(world: ControlPlaneRig) -> None:
    changed = service_table("shop", image="bad", env=["A=1"])
    await world.start(service_table("shop"))
    await world.apply(changed)
    await world.settle()
    await world.call("POST", "/shop/deploy", {"image": "shop:2", "env": {"B": "2"}, "bake": 0})
    await world.settle()
    await world.apply(changed)
    await world.settle()
    (spec,) = [container.version.spec for container in world.engines["shop"].running.values()]
    assert (spec.image, dict(spec.env)) == ("shop:2", {"B": "2"})
    assert (await world.call("GET", "/shop/versions"))["drift"] == ["image", "env.A", "env.B"]


@pytest.mark.virtual_time
async def test_removed_access_control_stays_until_deployed(world: ControlPlaneRig) -> None:
    await world.start(
        service_table("shop", replicas=3, basic_auth=[ANN_ENTRY], allow=["192.0.2.0/24"], rate_limit="1/s")
    )
    await world.apply(service_table("shop", replicas=3, image="bad", allow=["192.0.2.2"]))
    assert list_middleware(world) == ["allow", "rate-limit", "basic-auth"]
    assert world.controllers["shop"].published.settings.allow == ("192.0.2.0/24",)
    await world.settle()
    await world.restart("reboot")
    await world.settle()
    assert (list_middleware(world), world.running_images()) == (
        ["allow", "rate-limit", "basic-auth"],
        {"shop": ["shop:1"] * 3},
    )

    await world.apply(service_table("shop", replicas=3, image="shop:2"))
    assert list_middleware(world) == ["allow", "rate-limit", "basic-auth"]
    await world.settle()
    assert (list_middleware(world), world.running_images()) == ([], {"shop": ["shop:2"] * 3})


PROTECTED = service_table("shop", replicas=2, basic_auth=[ANN_ENTRY])
UNPROTECTED = service_table("shop", replicas=2, image="shop:2")


async def abort_unprotected_version(world: ControlPlaneRig) -> None:
    await world.start(PROTECTED)
    world.file.write_text(UNPROTECTED)
    await world.apply(UNPROTECTED)
    await advance_time(1)
    await world.call("DELETE", "/shop/deploy")


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0, 10], ids=["during the rollback", "after the rollback"])
@pytest.mark.parametrize("how", ["kill", "stop", "takeover", "apply"])
@pytest.mark.virtual_time
async def test_aborted_change_keeps_access_control(world: ControlPlaneRig, how: str, seconds: int) -> None:
    await abort_unprotected_version(world)
    await advance_time(seconds)
    await (world.apply(UNPROTECTED) if how == "apply" else world.restart(how))
    await world.settle()
    assert (list_middleware(world), world.running_images()) == (["basic-auth"], {"shop": ["shop:1"] * 2})


@pytest.mark.slow
@pytest.mark.parametrize("failures", [1, MAX_DEPLOYMENTS + 1])
@pytest.mark.virtual_time
async def test_aborted_change_keeps_access_control_after_failed_changes(
    world: ControlPlaneRig, failures: int
) -> None:
    await abort_unprotected_version(world)
    await world.settle()
    for _ in range(failures):
        await world.apply(service_table("shop", replicas=2, image="bad"))
        await advance_time(2)
    await world.settle()
    await world.apply(UNPROTECTED)
    await world.settle()
    assert (list_middleware(world), world.running_images()) == (["basic-auth"], {"shop": ["shop:1"] * 2})


@pytest.mark.slow
@pytest.mark.parametrize("how", ["force", "deploy", "revert"])
@pytest.mark.virtual_time
async def test_access_control_of_aborted_change_can_be_removed(world: ControlPlaneRig, how: str) -> None:
    await abort_unprotected_version(world)
    await world.settle()
    if how == "force":
        await world.apply(UNPROTECTED, "?force=true")
    elif how == "deploy":
        await world.call("POST", "/shop/deploy", {"image": "shop:2", "bake": 0})
    else:
        await world.apply(service_table("shop", replicas=2))
    await world.settle()
    image = "shop:1" if how == "revert" else "shop:2"
    assert (list_middleware(world), world.running_images()) == ([], {"shop": [image] * 2})


@pytest.mark.virtual_time
async def test_access_control_can_be_removed_after_rollback_of_finished_change(
    world: ControlPlaneRig,
) -> None:
    await world.start(PROTECTED)
    await world.apply(service_table("shop", replicas=2, image="shop:2", basic_auth=[ANN_ENTRY]))
    await world.settle()
    await world.call("DELETE", "/shop/deploy")
    await world.settle()
    await world.apply(UNPROTECTED)
    await world.settle()
    assert (list_middleware(world), world.running_images()) == ([], {"shop": ["shop:1"] * 2})


@pytest.mark.virtual_time
async def test_status_reports_failed_rollback_until_one_succeeds(world: ControlPlaneRig) -> None:
    async def roll_back() -> tuple[str, list[tuple[str, list[str]]]]:
        await world.call("DELETE", "/shop/deploy")
        await world.settle()
        problems = (await world.call("GET", "/shop/status"))["problems"]
        state = (await world.call("GET", "/shop/deploy"))["state"]
        return state, [(problem["level"], problem["services"]) for problem in problems]

    world.is_bad_image_fixed = True
    await world.start(service_table("shop", image="bad"))
    await world.call("POST", "/shop/deploy", {"image": "shop:2", "bake": 0})
    await world.settle()
    world.is_bad_image_fixed = False
    assert await roll_back() == ("failed", [("warn", ["shop"])])
    world.is_bad_image_fixed = True
    assert await roll_back() == ("rolled-back", [])


@pytest.mark.virtual_time
async def test_failed_deployment_does_not_hide_failed_rollback(world: ControlPlaneRig) -> None:
    async def deploy(image: str) -> list[str]:
        await world.call("POST", "/shop/deploy", {"image": image, "bake": 0})
        await world.settle()
        return [problem["level"] for problem in (await world.call("GET", "/shop/status"))["problems"]]

    world.is_bad_image_fixed = True
    await world.start(service_table("shop", image="bad"))
    await deploy("shop:2")
    world.is_bad_image_fixed = False
    await world.call("DELETE", "/shop/deploy")
    await world.settle()

    assert await deploy("bad:3") == ["warn"]
    assert await deploy("shop:4") == []
