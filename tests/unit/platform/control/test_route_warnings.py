"""Each command warns once of a route table whose requests it gives to another service."""

import pytest

from tests.support.control.rig import service_table

pytestmark = pytest.mark.virtual_time

HEADER = {"route": {"/chat/admin": {"response_header": ["A: b"]}}}
CHAT = {"path": "/chat"}

SHOP_TABLE = service_table("shop") + 'route."/chat/admin".response-header = "A: b"\n'
CHAT_TABLE = service_table("chat", host="shop", path="/chat")


async def up(world, project, **tables):
    services = {
        name: {"options": {"image": f"{name}:1", "host": "shop", "replicas": 1, **options}}
        for name, options in tables.items()
    }
    body = {"services": services, "names": [*services]}
    status, result = await world.admin_request("PUT", f"/lb/projects/{project}", body)
    assert (status, result["failures"]) == (200, [])
    await world.settle()


async def plan_rollback(world, name):
    status, result = await world.admin_request("POST", f"/lb/services/{name}/rollback", {"check": True})
    assert status == 200
    return result


def count_warnings(plan):
    return sum('route."/chat/admin"' in note["message"] for note in plan["notes"])


@pytest.mark.parametrize("running", ["", SHOP_TABLE, CHAT_TABLE, SHOP_TABLE + CHAT_TABLE])
async def test_apply_warns_once(world, running):
    await world.start(running)
    assert count_warnings((await world.apply(SHOP_TABLE + CHAT_TABLE))["plan"]) == 1


@pytest.mark.parametrize(("removed", "expected"), [("admin", 1), ("blog", 0)])
async def test_down_warns_if_the_requests_fall_to_a_service_without_the_key(world, removed, expected):
    await world.start("")
    await up(world, "shop", shop=HEADER)
    await up(world, "chat", chat=CHAT)
    await up(world, removed, **{removed: {"path": f"/chat/{removed}", "response_header": ["A: b"]}})

    status, result = await world.admin_request("DELETE", f"/lb/projects/{removed}?services={removed}")
    assert (status, count_warnings(result["plan"])) == (200, expected)


async def test_rollback_warns_if_a_service_gets_its_path_back(world):
    await world.start("")
    await up(world, "shop", shop=HEADER)
    await up(world, "chat", chat=CHAT)
    await up(world, "chat", chat={"path": "/talk"})
    assert count_warnings(await plan_rollback(world, "chat")) == 1


async def test_rollback_warns_of_a_table_that_it_restores(world):
    await world.start("")
    await up(world, "chat", chat=CHAT)
    await up(world, "shop", shop=HEADER)
    await up(world, "shop", shop={})
    assert count_warnings(await plan_rollback(world, "shop")) == 1


async def test_rollback_warns_of_a_service_that_it_restores(world):
    await world.start(SHOP_TABLE + CHAT_TABLE)
    await world.apply(SHOP_TABLE)
    await world.settle()
    assert count_warnings(await plan_rollback(world, "shop")) == 1


async def test_rollback_warns_of_a_service_that_it_removes(world):
    await world.start("")
    await up(world, "shop", shop=HEADER)
    await up(world, "chat", chat=CHAT)
    await up(world, "chat", chat=CHAT, admin={"path": "/chat/admin", "response_header": ["A: b"]})
    assert count_warnings(await plan_rollback(world, "admin")) == 1


async def test_rollback_of_code_repeats_no_warning(world):
    await world.start("")
    await up(world, "shop", shop=HEADER)
    await up(world, "chat", chat=CHAT)
    await up(world, "chat", chat=CHAT | {"image": "chat:2"})
    assert count_warnings(await plan_rollback(world, "chat")) == 0
