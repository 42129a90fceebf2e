"""The version history stays accurate over long sequences of commands, and when commands overlap."""

from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

from loadbalancer.api.error_codes import ERROR_CODE_HEADER, ErrorCode
from loadbalancer.config.image_record import ImageRecord
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.values.htpasswd import LOCKED_ENTRY
from loadbalancer.errors import BackendError
from loadbalancer.platform.state.desired import MAX_DEPLOYMENTS
from tests.support.control.access import EVE, get_active_settings
from tests.support.control.rig import ControlPlaneRig, ServiceBackend, service_table
from tests.support.control.versions import SHOP, deploy, get_history, get_outcome, roll_back


def image_id(digit: int) -> str:
    return "sha256:" + str(digit) * 64


@pytest.fixture
def tags() -> Iterator[dict[str, str]]:
    """The image id of each tag."""
    ids = {"shop:1": image_id(1), "shop:2": image_id(2)}

    async def find_image(_: ServiceBackend, spec: ServiceSpec) -> ImageRecord:
        return ImageRecord(ids.get(spec.image, spec.image))

    with mock.patch.object(ServiceBackend, "find_image", find_image):
        yield ids


@pytest.mark.parametrize(
    ("options", "outcome"), [({"env": ["K=2"]}, "succeeded"), ({"image": "shop:2"}, "failed")]
)
@pytest.mark.virtual_time
async def test_new_build_of_same_tag_succeeds_only_if_it_serves(
    world: ControlPlaneRig, tags: dict[str, str], options: dict[str, Any], outcome: str
) -> None:
    await world.start(SHOP)
    tags["shop:1"] = image_id(3)
    started = await world.call("POST", "/shop/deploy", {"image": "shop:1", "bake": 100})
    await world.apply(service_table("shop", **options))
    await world.settle()
    (container,) = world.engines["shop"].running.values()
    assert await get_outcome(world, started["id"]) == outcome
    assert (container.version.image_id == image_id(3)) == (outcome == "succeeded")


@pytest.mark.virtual_time
async def test_commit_follows_the_build(world: ControlPlaneRig, tags: dict[str, str]) -> None:
    await world.start(SHOP)
    await deploy(world, image="shop:2", commit="0123abc", commit_subject="Add a cart")
    await deploy(world, env={"A": "1"})
    await deploy(world)
    await world.apply(service_table("shop", env=["B=1"]))
    await world.settle()
    tags["shop:2"] = image_id(3)
    await deploy(world)
    commits = [(row["commit"], row["commit_subject"]) for row in (await get_history(world))["versions"]]
    assert commits == [(None, None), *[("0123abc", "Add a cart")] * 4, (None, None)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "body"), [("POST", {"image": "shop:3"}), ("DELETE", None)], ids=["other-body", "other-method"]
)
@pytest.mark.virtual_time
async def test_reused_key_is_rejected_after_restart(world: ControlPlaneRig, method: str, body: Any) -> None:
    headers = {"Idempotency-Key": "once"}
    await world.start(SHOP)
    await world.send("POST", "/lb/deploy", {"image": "shop:2"}, [], headers)
    await world.settle()
    await world.restart("kill")
    sent: list[Any] = []
    await world.send(method, "/lb/deploy", body, sent, headers)
    code = dict(sent[0]["headers"]).get(ERROR_CODE_HEADER.lower().encode())
    assert (sent[0]["status"], code) == (400, ErrorCode.IDEMPOTENCY_KEY_REUSED.encode())
    await world.settle()
    assert world.running_images() == {"shop": ["shop:2"]}


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_failed_change_keeps_its_reason_through_many_deployments(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    await world.apply(service_table("shop", image="bad"))
    await world.settle()
    errors = await world.get_config_errors()
    for _ in range(MAX_DEPLOYMENTS + 1):
        await deploy(world)
    assert errors
    assert await world.get_config_errors() == errors
    assert len(world.controllers["shop"].service.desired.deployments) == MAX_DEPLOYMENTS


@pytest.mark.virtual_time
async def test_order_of_variables_is_not_drift(world: ControlPlaneRig) -> None:
    reordered = service_table("shop", env=["B=2", "A=1"])
    await world.start(service_table("shop", env=["A=1", "B=2"]))
    assert (await world.apply(reordered))["deployments"] == {}
    forced = await world.apply(reordered, "?force=true")
    assert (forced["changes"], forced["drift"], forced["deployments"]) == ([], {}, {})


@pytest.mark.virtual_time
async def test_status_hides_placeholder_for_nobody(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop", basic_auth=[LOCKED_ENTRY]))
    (summary,) = (await world.call("GET", "/shop/status"))["services"][0]["front"]
    assert (summary["rule"], summary["value"]) == ("basic-auth", "nobody has access")


async def fail_to_apply(world: ControlPlaneRig, text: str, how: str) -> None:
    """Apply a file whose image `bad` is missing or crashes, and then repair that image."""
    if how == "missing":
        missing = BackendError("no such image", code=ErrorCode.IMAGE_NOT_FOUND)
        with mock.patch.object(ServiceBackend, "resolve", side_effect=missing):
            await world.apply(text)
    else:
        await world.apply(text)
    await world.settle()
    assert await world.get_config_errors()
    world.is_bad_image_fixed = True


@pytest.mark.slow
@pytest.mark.parametrize("how", ["missing", "crashes"])
@pytest.mark.virtual_time
async def test_deploy_completes_failed_configuration_change(world: ControlPlaneRig, how: str) -> None:
    await world.start(SHOP)
    await fail_to_apply(world, service_table("shop", image="bad", replicas=2), how)
    await deploy(world, image="bad")
    assert (world.running_images(), await world.get_config_errors()) == ({"shop": ["bad"] * 2}, "")
    await roll_back(world)
    await world.apply(service_table("shop", image="bad", replicas=2, env=["K=1"]))
    await world.settle()
    assert world.running_images() == {"shop": ["shop:1"] * 2}


@pytest.mark.parametrize("how", ["missing", "crashes"])
@pytest.mark.virtual_time
async def test_aborted_deploy_leaves_failed_change_unapplied(world: ControlPlaneRig, how: str) -> None:
    await world.start(service_table("shop", basic_auth=[EVE]))
    await fail_to_apply(world, service_table("shop", image="bad"), how)
    await world.call("POST", "/shop/deploy", {"image": "bad", "bake": 100})
    await roll_back(world)
    assert await world.get_config_errors()
    assert get_active_settings(world).basic_auth == (EVE,)
