"""A change that fails, or a users file with errors, never admits more than was intended."""

from typing import Any
from unittest.mock import AsyncMock

import pytest

from loadbalancer.config.values.htpasswd import LOCKED_ENTRY, check_htpasswd_line, verify_password
from loadbalancer.fleet.member_list_announcer import MemberListClient
from tests.support.control.access import BOB, EVE, get_active_settings, reload
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.middleware_rig import ANN_ENTRY

AUTH: dict[str, Any] = {"forward_auth": "http://auth.example/"}
EXEMPTIONS = ["skip_auth_preflight", "forward_auth_ignores_path"]


@pytest.mark.slow
@pytest.mark.parametrize("image", ["nosuch", "bad"])
@pytest.mark.parametrize("exemption", EXEMPTIONS)
@pytest.mark.virtual_time
async def test_added_exemption_waits_for_deployment(
    world: ControlPlaneRig, exemption: str, image: str
) -> None:
    options = AUTH | {exemption: True}
    await world.start(service_table("shop", **AUTH))
    await world.apply(service_table("shop", image=image, **options))
    assert not getattr(get_active_settings(world), exemption)
    await world.settle()
    assert not getattr(get_active_settings(world), exemption)
    await reload(world, "reboot")
    assert not getattr(get_active_settings(world), exemption)
    await world.apply(service_table("shop", image="shop:2", **options))
    await world.settle()
    assert getattr(get_active_settings(world), exemption)


@pytest.mark.virtual_time
async def test_exemption_alone_applies_without_deployment(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop", basic_auth=[ANN_ENTRY]))
    await world.apply(service_table("shop", basic_auth=[ANN_ENTRY], skip_auth_preflight=True))
    assert get_active_settings(world).skip_auth_preflight


@pytest.mark.slow
@pytest.mark.parametrize("source", ["config", "apply"])
@pytest.mark.parametrize("how", ["sighup", "stop"])
@pytest.mark.parametrize(
    ("contents", "remaining"),
    [
        (b"# nobody\n", []),
        (f"{ANN_ENTRY}\neve:plain".encode(), [ANN_ENTRY]),
        (f"{ANN_ENTRY}\n{ANN_ENTRY}".encode(), [ANN_ENTRY]),
        (f"{ANN_ENTRY}\n{EVE}\neve{BOB[3:]}".encode(), [ANN_ENTRY]),
        (f"{ANN_ENTRY}\nzo\xeb{BOB[3:]}".encode("latin-1"), []),
        (f"{EVE}\n".encode() + f"eve{BOB[3:]}\r\n".encode("utf-16-le"), []),
    ],
    ids=["empty", "invalid", "repeated", "conflicting", "undecodable", "appended by PowerShell"],
)
@pytest.mark.virtual_time
async def test_faulty_users_file_still_removes_users(
    world: ControlPlaneRig, contents: bytes, remaining: list[str], how: str, source: str
) -> None:
    users = world.file.with_name("users")
    users.write_text(f"{ANN_ENTRY}\n{EVE}")
    protected = service_table("shop", basic_auth_file=str(users))
    await world.start(protected if source == "config" else service_table("shop"))
    if source == "apply":
        await world.apply(protected)
    users.write_bytes(contents)
    await reload(world, how)
    active = get_active_settings(world).basic_auth
    assert EVE not in active
    assert [*active] == (remaining or [LOCKED_ENTRY])
    assert str(users) in await world.get_config_errors()

    users.write_text(f"{ANN_ENTRY}\n{EVE}")
    await reload(world, "sighup")
    assert (get_active_settings(world).basic_auth, await world.get_config_errors()) == ((ANN_ENTRY, EVE), "")


def test_locked_entry_is_valid_and_rejects_passwords() -> None:
    name, hashed = check_htpasswd_line(LOCKED_ENTRY).encode().split(b":")
    assert not any(verify_password(password, hashed) for password in (b"", name, hashed))


def is_private(world: ControlPlaneRig, path: bytes) -> bool:
    service = world.lb.directory.build_router(None).find(b"shop", b"/")
    assert service is not None
    return service.private_paths is not None and service.private_paths.covers(path)


@pytest.mark.slow
@pytest.mark.parametrize("image", ["nosuch", "bad"])
@pytest.mark.parametrize("options", [{}, {"members_path": "/peers/list"}])
@pytest.mark.virtual_time
async def test_old_members_path_stays_private_until_deployed(
    world: ControlPlaneRig, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any], image: str
) -> None:
    monkeypatch.setattr(MemberListClient, "send", AsyncMock(return_value=None))
    await world.start(service_table("shop", members_path="/cluster/members"))
    await world.apply(service_table("shop", image=image, **options))
    await world.settle()
    assert (is_private(world, b"/cluster/state"), is_private(world, b"/peers/list")) == (True, False)
    await world.apply(service_table("shop", image="shop:2", **options))
    await world.settle()
    assert (is_private(world, b"/cluster/state"), is_private(world, b"/peers/list")) == (False, bool(options))


@pytest.mark.slow
@pytest.mark.parametrize("image", ["nosuch", "bad"])
@pytest.mark.parametrize(
    ("option", "old", "new"),
    [
        ("allow", ["10.1.0.0/16"], ["10.0.0.0/8", "2001:db8::/32"]),
        ("allow", ["10.0.0.0/8"], ["10.1.0.0/16", "192.0.2.1"]),
        ("allow", ["192.0.2.1"], ["192.0.2.2"]),
        ("basic_auth", [ANN_ENTRY, EVE], [ANN_ENTRY, BOB]),
        ("basic_auth", [EVE], [f"eve{BOB[3:]}"]),
        ("basic_auth", [EVE], [BOB]),
    ],
    ids=["wider", "overlapping", "disjoint", "added-user", "new-password", "other-user"],
)
@pytest.mark.virtual_time
async def test_added_clients_wait_for_deployment(
    world: ControlPlaneRig, option: str, old: list[str], new: list[str], image: str
) -> None:
    await world.start(service_table("shop", **{option: old}))
    await world.apply(service_table("shop", image=image, **{option: new}))
    await world.settle()
    assert [*getattr(get_active_settings(world), option)] == old
    await world.apply(service_table("shop", image="shop:2", **{option: new}))
    await world.settle()
    assert [*getattr(get_active_settings(world), option)] == new
