"""Access controls change together with their version, and a users file applies at once."""

import json
import tomllib
from typing import Any
from unittest import mock

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.app.config_merger import STATE_SERVICE_NAME
from loadbalancer.errors import BackendError
from tests.support.control.access import BOB, EVE, get_active_settings, reload
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import advance_time
from tests.support.middleware_rig import ANN_ENTRY

TIGHTENED: dict[str, tuple[dict[str, Any], Any]] = {
    "basic_auth": ({}, (ANN_ENTRY,)),
    "allow": ({"allow": ["192.0.2.1", "192.0.2.2"]}, ("192.0.2.1",)),
    "forward_auth": ({}, "http://auth.example/"),
    "private": ({}, ("/admin",)),
}
"""For each access control, the options before a change and the stricter value."""


def find_service(world: ControlPlaneRig, path: str) -> str | None:
    service = world.lb.directory.build_router(None).find(b"shop", path.encode())
    return service.name if service else None


@pytest.mark.slow
@pytest.mark.parametrize("how", ["apply", "sighup", "reboot", "takeover"])
@pytest.mark.parametrize("option", TIGHTENED)
@pytest.mark.virtual_time
async def test_failed_change_says_that_its_control_is_not_in_effect(
    world: ControlPlaneRig, option: str, how: str
) -> None:
    before, value = TIGHTENED[option]
    await world.start(service_table("shop", **before))
    settings = get_active_settings(world)

    changed = service_table("shop", image="nosuch", **{option: value})
    if how == "apply":
        assert (await world.apply(changed))["failures"]
    else:
        await reload(world, how, changed)

    for _ in range(2):
        assert getattr(get_active_settings(world), option) == getattr(settings, option)
        assert option.replace("_", "-") in (await world.call("GET", "/shop/change"))["warning"]
        assert world.running_images() == {"shop": ["shop:1"]}
        await reload(world, "reboot")


@pytest.mark.smoke
@pytest.mark.parametrize("image", ["nosuch", "bad"])
@pytest.mark.virtual_time
async def test_failed_change_neither_adds_nor_removes_a_control(world: ControlPlaneRig, image: str) -> None:
    await world.start(
        service_table("shop", private=["/old"], allow=["192.0.2.1"], basic_auth=[ANN_ENTRY, EVE])
    )
    before = get_active_settings(world)

    await world.apply(service_table("shop", image=image, private=["/new"], basic_auth=[ANN_ENTRY]))
    await world.settle()
    assert get_active_settings(world) == before

    await world.apply(service_table("shop", image="shop:2", private=["/new"], basic_auth=[ANN_ENTRY]))
    await world.settle()
    active = get_active_settings(world)
    assert (active.private, active.allow, active.basic_auth) == (("/new",), (), (ANN_ENTRY,))


@pytest.mark.parametrize("image", ["nosuch", "bad"])
@pytest.mark.parametrize("path", ["/", "/admin"])
@pytest.mark.virtual_time
async def test_protected_service_takes_no_route_without_a_replica(
    world: ControlPlaneRig, path: str, image: str
) -> None:
    await world.start(service_table("shop"))
    protected = service_table("admin", host="shop", path=path, image=image, basic_auth=[ANN_ENTRY])

    assert (await world.apply(protected + (service_table("shop") if path != "/" else "")))["failures"]

    assert find_service(world, "/admin/users") == "shop"


@pytest.mark.parametrize("how", ["sighup", "stop"])
@pytest.mark.virtual_time
async def test_users_file_removes_a_user_while_a_change_keeps_failing(
    world: ControlPlaneRig, how: str
) -> None:
    users = world.file.with_name("users")
    users.write_text(f"{ANN_ENTRY}\n{EVE}")
    await world.start(service_table("shop", basic_auth_file=str(users)))
    await reload(world, "sighup", service_table("shop", image="bad", basic_auth_file=str(users)))

    users.write_text(ANN_ENTRY)
    await reload(world, how)

    assert (get_active_settings(world).basic_auth, world.running_images()) == (
        (ANN_ENTRY,),
        {"shop": ["shop:1"]},
    )


@pytest.mark.virtual_time
async def test_route_waits_for_successor_with_same_controls(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop", basic_auth=[ANN_ENTRY]))
    await world.apply(service_table("next", host="shop", image="nosuch", basic_auth=[ANN_ENTRY]))
    assert find_service(world, "/") == "shop"


@pytest.mark.parametrize("how", ["sighup", "stop", "takeover"])
@pytest.mark.virtual_time
async def test_users_file_removes_user_added_by_apply(world: ControlPlaneRig, how: str) -> None:
    users = world.file.with_name("users")
    users.write_text(ANN_ENTRY)
    await world.start(service_table("shop", basic_auth_file=str(users)))
    users.write_text(f"{ANN_ENTRY}\n{EVE}")
    await world.apply(service_table("shop", basic_auth_file=str(users), compress=True))
    assert get_active_settings(world).basic_auth == (ANN_ENTRY, EVE)
    users.write_text(ANN_ENTRY)
    await reload(world, how)
    active = get_active_settings(world)
    assert (active.basic_auth, active.compress) == ((ANN_ENTRY,), True)


@pytest.mark.slow
@pytest.mark.parametrize("is_config_valid", [True, False])
@pytest.mark.parametrize("how", ["sighup", "stop"])
@pytest.mark.virtual_time
async def test_rereads_users_file_named_by_apply(
    world: ControlPlaneRig, how: str, is_config_valid: bool
) -> None:
    users = world.file.with_name("users")
    users.write_text(f"{ANN_ENTRY}\n{EVE}")
    await world.start(service_table("shop"))
    await world.apply(service_table("shop", basic_auth_file=str(users), basic_auth=[BOB]))
    users.write_text(ANN_ENTRY)
    await reload(world, how, None if is_config_valid else "[not toml")
    assert get_active_settings(world).basic_auth == (BOB, ANN_ENTRY)


@pytest.mark.virtual_time
async def test_unusable_users_file_fails_closed(world: ControlPlaneRig) -> None:
    users = world.file.with_name("users")
    users.write_text(ANN_ENTRY)
    await world.start(service_table("shop"))
    await world.apply(service_table("shop", basic_auth_file=str(users)))
    users.unlink()
    await reload(world, "sighup")
    assert get_active_settings(world).basic_auth == (ANN_ENTRY,)
    assert str(users) in await world.get_config_errors()
    users.write_text(BOB)
    await reload(world, "sighup")
    assert (get_active_settings(world).basic_auth, await world.get_config_errors()) == ((BOB,), "")


@pytest.mark.virtual_time
async def test_ignores_edit_of_replaced_users_file(world: ControlPlaneRig) -> None:
    old, new = world.file.with_name("old"), world.file.with_name("new")
    old.write_text(EVE)
    new.write_text(ANN_ENTRY)
    await world.start(service_table("shop", basic_auth_file=str(old)))
    await world.apply(service_table("shop", basic_auth_file=str(new)))
    old.write_text(f"{EVE}\n{BOB}")
    await reload(world, "sighup")
    assert get_active_settings(world).basic_auth == (ANN_ENTRY,)


@pytest.mark.virtual_time
async def test_an_env_file_is_compared_with_the_active_variables(world: ControlPlaneRig) -> None:
    env = world.file.with_name("env")
    env.write_text("A=1")
    await world.start(service_table("shop", env_file=str(env)))
    env.write_text("A=1\nDEBUG=1")
    await world.apply(service_table("shop", env_file=str(env), compress=True))
    await world.settle()
    env.write_text("A=1")
    await reload(world, "sighup")
    assert [dict(container.version.spec.env) for container in world.engines["shop"].running.values()] == [
        {"A": "1"}
    ]


@pytest.mark.virtual_time
async def test_state_without_file_sources_keeps_applied_config(world: ControlPlaneRig) -> None:
    users = world.file.with_name("users")
    users.write_text(ANN_ENTRY)
    shop = service_table("shop", basic_auth_file=str(users))
    await world.start(shop + service_table("blog", basic_auth_file=str(users)))
    await world.apply(shop)
    await world.settle()
    store = world.lb.backends[STATE_SERVICE_NAME]
    stored = json.loads(await store.read_state())["state"]
    for entry in (*stored["given"]["services"], *stored["wanted"], *stored["services"]):
        entry.pop("files", None)
    await store.write_state(json.dumps(stored))
    await reload(world, "kill")
    assert world.running_images() == {"shop": ["shop:1"]}


async def get_problems(world: ControlPlaneRig) -> list[tuple[str, str]]:
    _, status = await world.admin_request("GET", "/lb/status")
    return [(problem["level"], problem["trouble"]) for problem in status["problems"]]


def as_earlier_release():
    return mock.patch("loadbalancer.app.config_merger.check_loaded_config", side_effect=lambda *_: [])


@pytest.mark.parametrize("option", TIGHTENED)
@pytest.mark.virtual_time
async def test_reports_ineffective_top_level_control(world: ControlPlaneRig, option: str) -> None:
    name = option.replace("_", "-")
    text = f"{name} = {json.dumps(TIGHTENED[option][1])}\n" + service_table("shop")
    with pytest.raises(BackendError, match=name):
        await world.start(text)

    with as_earlier_release():
        await world.start(text)
    world.log.clear()
    await reload(world, "kill")
    (record,) = [line for line in world.log if line.get("code") == LogCode.ACCESS_CONTROL_INEFFECTIVE]
    assert (record["log_level"], name in record["reason"]) == ("error", True)
    assert [level for level, trouble in await get_problems(world) if name in trouble] == ["bad"]
    for query in ("", "?check=true"):
        status, message = await world.admin_request("PUT", f"/lb/services{query}", tomllib.loads(text))
        assert (status, name in message) == (400, True)
    status, message = await world.admin_request("POST", "/lb/services/shop/deploy", {"image": "shop:2"})
    assert (status, name in message) == (400, True)

    await world.apply(f'image = "front:1"\n{text}')
    await reload(world, "sighup", service_table("shop"))
    await advance_time(1)
    assert await get_problems(world) == []


@pytest.mark.virtual_time
async def test_reports_ineffective_flag(world: ControlPlaneRig) -> None:
    with as_earlier_release():
        await world.start(service_table("shop"), basic_auth=(ANN_ENTRY,))
    ((level, trouble),) = await get_problems(world)
    assert (level, "--basic-auth" in trouble, ANN_ENTRY[4:] in trouble) == ("bad", True, False)
    assert (await world.admin_request("PUT", "/lb/services", tomllib.loads(service_table("shop"))))[0] == 400


@pytest.mark.parametrize(
    ("options", "value"),
    [({"private": ["/internal", "/lb/metrics"]}, "/lb/metrics"), ({"path": ["/", "/a/*"]}, "/a/*")],
)
@pytest.mark.virtual_time
async def test_legacy_options_start_but_apply_rejects_them(
    world: ControlPlaneRig, options: dict[str, Any], value: str
) -> None:
    text = service_table("shop", **options)
    with as_earlier_release():
        await world.start(text)
        await reload(world, "sighup", service_table("shop", image="shop:2", **options))
    await reload(world, "reboot")
    assert (await world.request("shop"), world.running_images()) == ("shop", {"shop": ["shop:2"]})
    assert [line for line in world.log if value in line.get("reason", "")]
    assert [trouble for _, trouble in await get_problems(world) if value in trouble]
    status, message = await world.admin_request("PUT", "/lb/services", tomllib.loads(text))
    assert (status, value in message) == (400, True)
