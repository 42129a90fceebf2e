"""The version history as users see it: what serves, where a rollback goes, and what commands report."""

import asyncio
import json
import tomllib
from typing import Any
from unittest import mock

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.image_record import ImageRecord
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.errors import BackendError
from loadbalancer.platform.state.deployment import MAX_RECORDED_CHANGES, RollbackCause
from tests.support.control.rig import ControlPlaneRig, ServiceBackend, service_table
from tests.support.control.versions import SHOP, deploy, get_history, get_outcome, roll_back
from tests.support.fleet.fakes import advance_time, now

FULL_DISK = BackendError("no space left on device", code=ErrorCode.STORAGE_ERROR)


@pytest.mark.parametrize("has_failed_before", [False, True])
@pytest.mark.virtual_time
async def test_bad_options_do_not_survive_cold_start(world: ControlPlaneRig, has_failed_before: bool) -> None:
    bad = service_table("shop", image="bad", replicas=2)
    await world.start(service_table("shop", replicas=2))
    if has_failed_before:
        await world.apply(bad)
        await world.settle()
    await deploy(world, env={"A": "1"})
    for _ in range(2):
        await world.restart("reboot", bad)
        await world.settle()
        assert world.running_images() == {"shop": ["shop:1"] * 2}
        assert "image" in await world.get_config_errors()


@pytest.mark.virtual_time
async def test_unrelated_change_keeps_image_id(world: ControlPlaneRig) -> None:
    tags = {"shop:1": "sha256:" + "1" * 64}

    async def find_image(_: ServiceBackend, spec: ServiceSpec) -> ImageRecord:
        return ImageRecord(tags.get(spec.image, spec.image))

    with mock.patch.object(ServiceBackend, "find_image", find_image):
        await world.start(SHOP)
        good, tags["shop:1"] = tags["shop:1"], "sha256:" + "2" * 64
        await deploy(world)
        await roll_back(world)
        applied = await world.apply(service_table("shop", env=["K=2"]))
        await world.settle()
        await deploy(world, command="serve")
        (container,) = world.engines["shop"].running.values()
        assert (container.version.image_id, applied["drift"]) == (good, {"shop": ["image-id"]})


@pytest.mark.smoke
@pytest.mark.virtual_time
async def test_rollback_skips_rejected_and_failed_versions(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    await deploy(world, image="shop:2")
    await roll_back(world)
    await deploy(world, image="shop:3", commit="0123abc")
    await deploy(world, image="bad")
    await world.restart("reboot")
    history = await get_history(world)
    assert (history["current"], history["rollback_target"]) == (3, None), "the last change has failed"
    assert [(row["cause"], row["commit"], row["rejected"]) for row in history["versions"]] == [
        ("deploy", "0123abc", False),
        ("deploy", None, True),
        ("config", None, False),
    ]
    await roll_back(world)
    assert world.running_images() == {"shop": ["shop:3"]}

    await deploy(world, image="shop:4")
    await roll_back(world)
    assert world.running_images() == {"shop": ["shop:3"]}


@pytest.mark.virtual_time
async def test_deployments_outlive_their_versions(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    await deploy(world, image="bad", commit="0123abc", commit_subject="Add a cart")
    await deploy(world, env={f"NAME_{index}": "secret" for index in range(MAX_RECORDED_CHANGES + 3)})
    ended_at = (await get_history(world))["deployments"][0]["ended_at"]
    await roll_back(world)
    await world.restart("reboot")

    history = await get_history(world)
    rollback, undone, failed = history["deployments"]
    assert 2 not in [row["version"] for row in history["versions"]]
    assert (failed["version"], failed["from_version"], failed["has_failed"]) == (2, 1, True)
    assert (failed["commit"], failed["commit_subject"]) == ("0123abc", "Add a cart")
    assert failed["started_at"] <= failed["ended_at"]

    assert (rollback["version"], rollback["state"], rollback["has_failed"]) == (1, "done", False)
    assert (undone["version"], undone["state"], undone["has_failed"]) == (3, "done", False)
    assert undone["ended_at"] == ended_at
    assert len(undone["changes"]) == MAX_RECORDED_CHANGES + 1
    assert "secret" not in str(history)


@pytest.mark.virtual_time
async def test_drift_names_fields_until_forced(world: ControlPlaneRig) -> None:
    rotated = service_table("shop", env=["SECRET=new-value"])
    await world.start(service_table("shop", env=["SECRET=old-value"]))
    await world.apply(rotated)
    await world.settle()
    await roll_back(world)
    for query in ("?check=true", ""):
        applied = await world.apply(rotated, query)
        assert (applied["changes"], applied["drift"]) == ([], {"shop": ["env.SECRET"]})
    status = await world.call("GET", "/shop/status")
    assert status["services"][0]["drift"] == ["env.SECRET"]
    assert "-value" not in json.dumps(status)
    applied = await world.apply(rotated, "?force=true")
    await world.settle()
    assert (applied["changes"], applied["drift"]) == (["shop: env"], {})
    assert await get_outcome(world, applied["deployments"]["shop"]) == "succeeded"
    assert (await get_history(world))["drift"] == []


@pytest.mark.virtual_time
async def test_killed_preparation_is_not_mistaken_for_next_deployment(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    started = await world.call("POST", "/shop/deploy", {"image": "shop:2", "before": "20"})
    await world.restart("kill", service_table("shop", env=["K=2"]))
    await world.settle()
    own = await world.call("GET", f"/shop/deploy?id={started['id']}")
    assert (own["outcome"], own["cause"]) == ("failed", RollbackCause.SHUTDOWN)
    assert await get_outcome(world, started["id"] + 1) == "succeeded"


@pytest.mark.parametrize(
    ("options", "outcome"), [({"env": ["K=2"]}, "succeeded"), ({"image": "shop:3"}, "failed")]
)
@pytest.mark.virtual_time
async def test_command_follows_into_deployment_that_includes_it(
    world: ControlPlaneRig, options: dict[str, Any], outcome: str
) -> None:
    await world.start(SHOP)
    started = await world.call("POST", "/shop/deploy", {"image": "shop:2", "bake": 100})
    await world.apply(service_table("shop", **options))
    await world.settle()
    assert await get_outcome(world, started["id"]) == outcome
    assert (world.running_images() == {"shop": ["shop:2"]}) == (outcome == "succeeded")


@pytest.mark.parametrize("method", ["POST", "DELETE"])
@pytest.mark.virtual_time
async def test_idempotency_key_survives_restart(world: ControlPlaneRig, method: str) -> None:
    await world.start(SHOP)
    await deploy(world, image="shop:2")
    for _ in range(2):
        sent: list[Any] = []
        await world.send(method, "/lb/deploy", None, sent, {"Idempotency-Key": "once"})
        assert sent[0]["status"] == 202
        await world.restart("kill")
        await world.settle()
    assert (await world.call("GET", "/shop/deploy?key=once"))["outcome"] == "succeeded"
    assert (await get_history(world))["current"] == (3 if method == "POST" else 1)
    assert (await world.admin_request("GET", "/lb/deploy?key=other"))[0] == 404
    assert world.last_error_code is ErrorCode.UNKNOWN_DEPLOYMENT


@pytest.mark.virtual_time
async def test_rollback_works_on_full_disk(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    await deploy(world, image="shop:2")
    with mock.patch.object(ServiceBackend, "write_state", autospec=True, side_effect=FULL_DISK):
        await world.admin_request("POST", "/lb/deploy", {"image": "shop:3"})
        assert world.last_error_code is ErrorCode.STORAGE_ERROR
        (logged,) = world.logged(LogCode.REQUEST_FAILED)
        world.log.remove(logged)
        await roll_back(world)
        assert world.running_images() == {"shop": ["shop:1"]}
        problems = (await world.call("GET", "/shop/status"))["problems"]
        assert [problem["trouble"] for problem in problems] == [str(FULL_DISK)]
        await world.restart("kill")
        await world.settle()
        assert (world.running_images(), (await get_history(world))["current"]) == ({"shop": ["shop:1"]}, 1)


@pytest.mark.virtual_time
async def test_rollback_says_that_it_is_unsaved_until_a_write_succeeds(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    await deploy(world, image="shop:2")
    with mock.patch.object(ServiceBackend, "write_state", side_effect=FULL_DISK):
        await roll_back(world)
        state = await world.call("GET", "/shop/deploy")
        assert (state["state"], state["save_error"]) == ("rolled-back", str(FULL_DISK))

    await advance_time(5)
    assert not (await world.call("GET", "/shop/deploy")).keys() & {"saving", "save_error"}


@pytest.mark.virtual_time
async def test_rollback_says_that_a_slow_write_has_not_ended(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    await deploy(world, image="shop:2")
    is_disk_back = asyncio.Event()

    async def write_slowly(*_: object) -> None:
        await is_disk_back.wait()

    with mock.patch.object(ServiceBackend, "write_state", write_slowly):
        request = asyncio.create_task(world.call("DELETE", "/shop/deploy"))
        await advance_time(5)
        assert (await world.call("GET", "/shop/deploy"))["saving"]
        is_disk_back.set()
        await request

    await world.settle()
    assert "saving" not in await world.call("GET", "/shop/deploy")


@pytest.mark.virtual_time
async def test_rollout_says_that_it_waits_for_disk(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop", replicas=3))
    await world.call("POST", "/shop/deploy", {"image": "shop:2", "bake": 5})
    with mock.patch.object(ServiceBackend, "write_state", autospec=True, side_effect=FULL_DISK):
        await advance_time(30)
        assert (await world.call("GET", "/shop/deploy"))["waiting"] == str(FULL_DISK)
    await world.settle()
    assert world.running_images() == {"shop": ["shop:2"] * 3}


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.virtual_time
async def test_service_waits_for_first_version(world: ControlPlaneRig, restarts: bool) -> None:
    text = service_table("blog") + service_table("shop", image="nosuch", replicas=2, before="1")
    await world.start(service_table("blog"))
    assert (await world.call("PUT", "", tomllib.loads(text)))["failures"]
    if restarts:
        await world.restart("reboot")
        await world.settle()
    assert (await world.admin_request("POST", "/lb/services/shop/add", {"n": 1}))[0] == 409
    await deploy(world, image="bad")
    assert ((await get_history(world))["current"], [*world.running_images()]) == (None, ["blog"])
    await deploy(world, image="shop:1")
    assert (world.running_images()["shop"], len(world.migrations)) == (["shop:1"] * 2, 2)
    assert (await world.request("shop"), await world.get_config_errors()) == ("shop", "")


@pytest.mark.virtual_time
async def test_slow_first_migration_does_not_delay_other_services(world: ControlPlaneRig) -> None:
    await world.start(SHOP + service_table("blog", before="45"))
    assert (await world.request("shop"), now() < 10) == ("shop", True)
    await advance_time(50)
    assert await world.request("blog") == "blog"
