"""A change is a stored record, and a version remembers its access controls."""

import asyncio
import json
from typing import Any

import pytest

from loadbalancer.app.config_merger import STATE_SERVICE_NAME
from tests.support.control.access import get_active_settings
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import advance_time
from tests.support.format_2 import to_format_2
from tests.support.middleware_rig import ANN_ENTRY, make_user_entry

every_repetition = pytest.mark.parametrize("how", ["apply", "stop", "kill", "reboot", "takeover"])


async def apply(world: ControlPlaneRig, text: str) -> Any:
    world.file.write_text(text)
    result = await world.apply(text)
    await world.settle()
    return result


async def repeat(world: ControlPlaneRig, how: str) -> None:
    await (world.apply(world.file.read_text()) if how == "apply" else world.restart(how))
    await world.settle()


async def roll_back(world: ControlPlaneRig, name: str = "shop") -> None:
    await world.call("DELETE", f"/{name}/deploy")
    await world.settle()


async def get_stage(world: ControlPlaneRig, name: str = "shop", query: str = "") -> str:
    return str((await world.call("GET", f"/{name}/change{query}"))["stage"])


async def abort_takeover_of_live_host(world: ControlPlaneRig) -> None:
    await world.start(service_table("site", host="www") + service_table("next", image="draft"))
    world.file.write_text(service_table("next", host="www", image="final"))
    applying = asyncio.create_task(world.apply(world.file.read_text()))
    await advance_time(3)
    await roll_back(world, "next")
    assert (await applying)["failures"]


@pytest.mark.slow
@every_repetition
@pytest.mark.virtual_time
async def test_aborted_change_never_gets_the_live_host(world: ControlPlaneRig, how: str) -> None:
    await abort_takeover_of_live_host(world)
    await repeat(world, how)
    assert (await world.request("www"), await get_stage(world, "next")) == ("site", "aborted")
    assert (await world.apply(world.file.read_text()))["failures"]


@pytest.mark.slow
@pytest.mark.parametrize("edit", [{"hsts": 5}, {"env": ["A=1"]}], ids=str)
@pytest.mark.virtual_time
async def test_unrelated_edit_does_not_finish_an_aborted_change(world: ControlPlaneRig, edit: Any) -> None:
    await abort_takeover_of_live_host(world)
    await apply(world, service_table("next", host="www", image="final", **edit))
    assert (await world.request("www"), world.running_images()["next"]) == ("site", ["draft"])

    await world.apply(world.file.read_text(), "?force=true")
    await world.settle()
    assert (await world.request("www"), world.running_images()) == ("next", {"next": ["final"]})


@pytest.mark.virtual_time
async def test_aborted_change_of_an_earlier_release_stays_aborted(world: ControlPlaneRig) -> None:
    await abort_takeover_of_live_host(world)
    await world.lb.kill()
    stored = to_format_2(world.engines["next"].saved_state)
    del stored["change"], stored["config"], stored["settings"]
    world.engines["next"].saved_state = json.dumps(stored)
    await world.start()
    await world.settle()
    assert (await world.request("www"), await get_stage(world, "next")) == ("site", "aborted")


@pytest.mark.slow
@every_repetition
@pytest.mark.virtual_time
async def test_retry_waits_for_a_hotfix(world: ControlPlaneRig, how: str) -> None:
    await world.start(service_table("shop"))
    await apply(world, service_table("shop", image="bad"))
    await world.call("POST", "/shop/deploy", {"image": "hotfix", "bake": 30})
    await advance_time(2)
    await repeat(world, how)
    assert (world.running_images(), await get_stage(world)) == ({"shop": ["hotfix"]}, "failed")


@pytest.mark.virtual_time
async def test_only_the_later_of_two_applies_succeeds(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    results = await asyncio.gather(*(world.apply(service_table("shop", image=tag)) for tag in ("b", "c")))
    await world.settle()
    stages = [
        "failed" if result["failures"] else await get_stage(world, query=f"?id={result['running']['shop']}")
        for result in results
    ]
    assert (stages, world.running_images()) == (["failed", "done"], {"shop": ["c"]})


@pytest.mark.slow
@every_repetition
@pytest.mark.virtual_time
async def test_rollback_holds_against_a_file_that_arrived_during_the_deploy(
    world: ControlPlaneRig, how: str
) -> None:
    await world.start(service_table("shop"))
    await world.call("POST", "/shop/deploy", {"image": "x", "bake": 30})
    world.file.write_text(service_table("shop", image="x"))
    await world.apply(world.file.read_text())
    await roll_back(world)
    await repeat(world, how)
    assert (world.running_images(), await get_stage(world)) == ({"shop": ["shop:1"]}, "aborted")


async def roll_back_to_protected_code(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop", private=["/debug"], basic_auth=[ANN_ENTRY]))
    await apply(world, service_table("shop", image="shop:2"))
    assert not get_active_settings(world).private
    await roll_back(world)


@pytest.mark.slow
@every_repetition
@pytest.mark.virtual_time
async def test_old_code_returns_with_its_controls(world: ControlPlaneRig, how: str) -> None:
    await roll_back_to_protected_code(world)
    await repeat(world, how)
    active = get_active_settings(world)
    assert (active.private, active.basic_auth) == (("/debug",), (ANN_ENTRY,))
    assert (await world.call("GET", "/shop/versions"))["drift"] == ["basic-auth", "private", "image"]
    result = await world.apply(world.file.read_text())
    assert (result["changes"], result["failures"]) == ([], [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edits", "stays"),
    [
        ([{"image": "shop:2", "hsts": 5}], True),
        ([{"image": "shop:2", "env": ["A=1"]}], True),
        ([{"image": "shop:3"}], False),
        ([{"image": "shop:1"}], False),
        ([{"image": "shop:2", "private": ["/debug"]}, {"image": "shop:2"}], False),
    ],
    ids=["another option", "a variable", "other code", "the running code", "with it and without"],
)
@pytest.mark.virtual_time
async def test_what_removes_a_restored_control(world: ControlPlaneRig, edits: list[Any], stays: bool) -> None:
    await roll_back_to_protected_code(world)
    for edit in edits:
        await apply(world, service_table("shop", **edit))
    assert bool(get_active_settings(world).private) == stays


@pytest.mark.virtual_time
async def test_removed_service_returns_with_its_restored_controls(world: ControlPlaneRig) -> None:
    await roll_back_to_protected_code(world)
    await apply(world, service_table("blog"))
    await apply(world, service_table("shop", image="shop:2"))
    assert (world.running_images()["shop"], get_active_settings(world).private) == (["shop:1"], ("/debug",))


@pytest.mark.virtual_time
async def test_revoked_password_returns_only_on_request(world: ControlPlaneRig) -> None:
    changed = make_user_entry("ann", "another")
    await world.start(service_table("shop", basic_auth=[ANN_ENTRY]))
    await apply(world, service_table("shop", image="shop:2", basic_auth=[changed]))

    await roll_back(world)

    assert (get_active_settings(world).basic_auth, world.running_images()) == (
        (changed,),
        {"shop": ["shop:1"]},
    )
    assert (await world.call("GET", "/shop/versions"))["held_controls"] == ["basic-auth"]
    (problem,) = (await world.call("GET", "/shop/status"))["problems"]
    assert (problem["level"], "rollback 1 --restore-access" in problem["remedy"]) == ("warn", True)

    await world.call("POST", "/shop/rollback", {"version": 1, "restore_access": True})
    assert get_active_settings(world).basic_auth == (ANN_ENTRY,)
    assert not (await world.call("GET", "/shop/status"))["problems"]


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_change_is_done_only_when_a_removed_control_is_gone(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop", private=["/debug"]))
    result = await world.apply(service_table("shop", image="shop:2"))
    for _ in range(1000):
        if await get_stage(world, query=f"?id={result['running']['shop']}") != "running":
            break
        await advance_time(0.05)
    assert (await get_stage(world), get_active_settings(world).private) == ("done", ())


@pytest.mark.virtual_time
async def test_versions_of_an_earlier_release_remember_the_enforced_controls(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop", private=["/debug"]))
    await world.lb.kill()
    stored = to_format_2(world.engines["shop"].saved_state)
    del stored["change"], stored["config"], stored["settings"]
    world.engines["shop"].saved_state = json.dumps(stored)
    assert "is_new" not in world.engines[STATE_SERVICE_NAME].saved_state
    await world.start()
    await world.apply(service_table("shop", image="shop:2"))
    await world.settle()
    assert not get_active_settings(world).private
    await roll_back(world)
    assert get_active_settings(world).private == ("/debug",)


@pytest.mark.slow
@every_repetition
@pytest.mark.virtual_time
async def test_new_service_that_never_served_keeps_failing_apply(world: ControlPlaneRig, how: str) -> None:
    await world.start(service_table("shop"))
    assert (await apply(world, service_table("shop") + service_table("blog", image="bad")))["failures"]
    await repeat(world, how)
    assert (await world.apply(world.file.read_text()))["failures"]
