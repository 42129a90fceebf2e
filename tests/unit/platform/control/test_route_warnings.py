"""Each command warns once of a route table whose requests it gives to another service."""

import pytest

from tests.support.control.rig import service_table
from tests.support.middleware_rig import ANN_ENTRY

pytestmark = pytest.mark.virtual_time

PASSWORD = {"route": {"/chat/admin": {"basic_auth": [ANN_ENTRY]}}}
HEADER = {"route": {"/chat/admin": {"response_header": ["A: b"]}}}
CHAT = {"path": "/chat"}

SHOP_TABLE = service_table("shop") + f'route."/chat/admin".basic-auth = ["{ANN_ENTRY}"]\n'
CHAT_TABLE = service_table("chat", host="shop", path="/chat")


async def up(world, project, **tables):
    services = {
        name: {"options": {"image": f"{name}:1", "host": "shop", "replicas": 1, **options}}
        for name, options in tables.items()
    }
    body = {"services": services, "names": [*services]}
    status, result = await world.admin_request("PUT", f"/lb/projects/{project}?consent=access", body)
    assert (status, result["failures"]) == (200, [])
    await world.settle()


async def plan_rollback(world, name, **options):
    status, result = await world.admin_request(
        "POST", f"/lb/services/{name}/rollback", {"check": True, **options}
    )
    assert status == 200
    return result


def list_warnings(plan):
    """Return, for each note about the table, whether it is a warning about access."""
    notes = [note for note in plan["notes"] if 'route."/chat/admin"' in note["message"]]
    return [note.get("concerns_access", False) for note in notes]


@pytest.mark.parametrize("running", ["", SHOP_TABLE, CHAT_TABLE, SHOP_TABLE + CHAT_TABLE])
async def test_apply_warns_once(world, running):
    await world.start(running)
    assert list_warnings((await world.apply(SHOP_TABLE + CHAT_TABLE))["plan"]) == [True]


@pytest.mark.parametrize(("removed", "expected"), [("admin", [True]), ("blog", [])])
async def test_down_warns_if_the_requests_fall_to_a_service_without_the_key(world, removed, expected):
    await world.start("")
    await up(world, "shop", shop=PASSWORD)
    await up(world, "chat", chat=CHAT)
    await up(world, removed, **{removed: {"path": f"/chat/{removed}", "basic_auth": [ANN_ENTRY]}})

    status, result = await world.admin_request(
        "DELETE", f"/lb/projects/{removed}?services={removed}&consent=access"
    )
    assert (status, list_warnings(result["plan"])) == (200, expected)


@pytest.mark.parametrize(("table", "is_access"), [(PASSWORD, True), (HEADER, False)])
async def test_rollback_warns_if_a_service_gets_its_path_back(world, table, is_access):
    await world.start("")
    await up(world, "shop", shop=table)
    await up(world, "chat", chat=CHAT)
    await up(world, "chat", chat={"path": "/talk"})
    assert list_warnings(await plan_rollback(world, "chat")) == [is_access]


async def test_rollback_warns_of_a_table_that_it_restores(world):
    await world.start("")
    await up(world, "chat", chat=CHAT)
    await up(world, "shop", shop=PASSWORD)
    await up(world, "shop", shop={})
    assert list_warnings(await plan_rollback(world, "shop")) == [True]


async def test_rollback_warns_of_a_service_that_it_restores(world):
    await world.start(SHOP_TABLE + CHAT_TABLE)
    await world.apply(SHOP_TABLE)
    await world.settle()
    assert list_warnings(await plan_rollback(world, "shop")) == [True]


async def test_rollback_warns_of_a_service_that_it_removes(world):
    await world.start("")
    await up(world, "shop", shop=PASSWORD)
    await up(world, "chat", chat=CHAT)
    await up(world, "chat", chat=CHAT, admin={"path": "/chat/admin", "basic_auth": [ANN_ENTRY]})
    assert list_warnings(await plan_rollback(world, "admin")) == [True]


@pytest.mark.parametrize(("restore_access", "expected"), [(False, []), (True, [True])])
async def test_rollback_warns_only_if_it_drops_the_copy_of_a_password(world, restore_access, expected):
    await world.start("")
    await up(world, "shop", shop=PASSWORD)
    await up(world, "chat", chat=CHAT)
    await up(world, "chat", chat=CHAT | PASSWORD)
    assert list_warnings(await plan_rollback(world, "chat", restore_access=restore_access)) == expected


async def test_rollback_of_code_repeats_no_warning(world):
    await world.start("")
    await up(world, "shop", shop=PASSWORD)
    await up(world, "chat", chat=CHAT)
    await up(world, "chat", chat=CHAT | {"image": "chat:2"})
    assert list_warnings(await plan_rollback(world, "chat")) == []
