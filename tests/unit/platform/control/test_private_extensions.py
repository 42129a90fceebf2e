"""What becomes of the entries of `private` that release 1.14.0 has stored, and of `/admin.json`."""

import json
import tomllib
from unittest import mock

import pytest

from loadbalancer.config import unsafe_settings
from tests.support.control.rig import service_table

pytestmark = pytest.mark.virtual_time

SHOP = service_table("shop", private="/admin")


def is_blocked(world, path):
    service = world.lb.directory.build_router(None).find(b"shop", path.encode())
    return service.private_paths.covers(path.encode())


def mentions_extension(plan):
    return "/admin.json" in json.dumps(plan)


async def start_from_earlier_release(world, text=SHOP):
    with mock.patch.object(unsafe_settings, "check_controls", return_value=()):
        await world.start(text)
        await world.call("POST", "/shop/deploy", {"image": "shop:2"})
        await world.settle()

    storage = world.lb.backends["shop"].storage
    stored = json.loads(await storage.read_state())
    stored["state"]["has_exact_private"] = True
    await storage.write_state(json.dumps(stored))
    await world.restart("kill")


async def test_plan_names_the_extension_of_a_new_entry(world):
    await world.start(service_table("shop"))

    assert mentions_extension(await world.apply(SHOP))
    await world.settle()
    assert is_blocked(world, "/admin.json")
    assert not mentions_extension(await world.apply(SHOP + "compress = true"))


async def test_stored_versions_keep_their_meaning(world):
    await start_from_earlier_release(world)

    assert not mentions_extension(await world.apply(SHOP))
    for body in ({"image": "bad:3"}, {"version": 1}):
        await world.call("POST", "/shop/deploy", body)
        await world.settle()
    await world.restart("takeover")

    assert is_blocked(world, "/admin")
    assert not is_blocked(world, "/admin.json")


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [("POST", "/shop/deploy", {"image": "shop:3"}), ("PUT", "", tomllib.loads(SHOP + "compress = true"))],
)
async def test_next_version_blocks_the_extension_and_no_rollback_opens_it(world, method, path, body):
    await start_from_earlier_release(world)

    assert mentions_extension(await world.call(method, f"{path}?check=true", body))
    await world.call(method, path, body)
    await world.settle()
    assert is_blocked(world, "/admin.json")

    await world.call("POST", "/shop/deploy", {"version": 1})
    await world.settle()
    assert is_blocked(world, "/admin.json")


@pytest.mark.parametrize(
    ("stored", "advised"),
    [
        ("/users/:id/x", "/users/*/x"),
        ("/a,/b", ["/a", "/b"]),
        ("/admin.*", "/admin*"),
        ("/admin.*", "/admin.*/**"),
        ("/.ht", "/.ht/**"),
        ("/metrics$", "/metrics"),
        ("/*", []),
    ],
)
async def test_stored_mistake_serves_and_its_correction_needs_no_consent(world, stored, advised):
    await start_from_earlier_release(world, service_table("shop", private=stored))

    assert await world.request("shop") == "shop"
    assert stored in str((await world.admin_request("GET", "/lb/status"))[1]["problems"])
    assert (await world.admin_request("POST", "/lb/services/shop/deploy", {"image": "shop:3"}))[0] == 400
    await world.call("POST", "/shop/deploy", {"version": 1})
    await world.settle()

    await world.call("PUT", "", tomllib.loads(service_table("shop", private=advised)))
    await world.settle()
    assert not (await world.admin_request("GET", "/lb/status"))[1]["problems"]


@pytest.mark.parametrize("was_blocked", [False, True])
async def test_exact_entry_needs_consent_if_it_opens_an_extension(world, was_blocked):
    await (world.start(SHOP) if was_blocked else start_from_earlier_release(world))

    table = tomllib.loads(service_table("shop", private="/admin/**"))
    status, _ = await world.admin_request("PUT", "/lb/services", table)
    assert status == (409 if was_blocked else 200)
