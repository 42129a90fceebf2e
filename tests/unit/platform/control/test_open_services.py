"""An open service inside a protected one is refused however it arrives, but one that runs keeps serving."""

import signal
import tomllib
from unittest import mock

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.errors import BackendError
from loadbalancer.platform.plan.access_map import AccessMap
from tests.support.assertions import assert_mentions
from tests.support.control.rig import service_table
from tests.support.middleware_rig import ANN_ENTRY

pytestmark = pytest.mark.virtual_time

PASSWORD = f'basic-auth = "{ANN_ENTRY}"\n'
ALLOW = 'allow = "10.0.0.1"\n'
PUBLIC = "public = true\n"
TABLE = f'[service.site.route."/hook/admin"]\n{PASSWORD}'

OPEN_SITE = service_table("site", bake=0)
SITE = OPEN_SITE + PASSWORD
HOOK = service_table("hook", host="site", path="/hook", bake=0)
API = '[service.hook]\nimage = "hook:1"\nreplicas = 1\nbake = 0\n'

WAYS = ["up", "apply", "sighup", "kill"]


async def change(world, how, text, query="", project="one"):
    """Send a file, and return why it was refused, or an empty string."""
    tables = tomllib.loads(text)
    if how == "up":
        services = {name: {"options": table} for name, table in tables["service"].items()}
        status, message = await world.admin_request(
            "PUT", f"/lb/projects/{project}?{query}", {"services": services}
        )
    elif how == "apply":
        status, message = await world.admin_request("PUT", f"/lb/services?{query}", tables)
    elif how == "sighup":
        world.file.write_text(text)
        world.lb.signal(signal.SIGHUP)
    else:
        await world.restart(how, text, empty=True)

    await world.settle()
    if how in ("up", "apply"):
        return "" if status == 200 else message
    return await world.get_config_errors()


async def start(world, how, text):
    await world.start("" if how == "up" else text, empty=True)
    if how == "up":
        assert not await change(world, how, text)
    await world.settle()


async def start_with_leak(world, how):
    with mock.patch.object(AccessMap, "find_leaks", return_value=()):
        await start(world, how, SITE + HOOK)
        assert not await change(world, how, SITE + HOOK.replace("hook:1", "hook:2"))
    await world.restart("stop", empty=True)


async def read_problems(world):
    _, report = await world.admin_request("GET", "/lb/status")
    return [str(problem) for problem in report["problems"]]


@pytest.mark.parametrize("how", WAYS)
@pytest.mark.parametrize(("site", "hook"), [(SITE, HOOK), (SITE, API), (OPEN_SITE + TABLE, HOOK)])
async def test_an_open_service_is_refused_until_it_is_public(world, how, site, hook):
    await start(world, how, site)

    assert_mentions(await change(world, how, site + hook, "consent=access"), "hook", PUBLIC.strip())
    assert [*world.running_images()] == ["site"]
    assert not world.logged(LogCode.APPLIED_CONFIG_RESTORED)  # It advises `--fresh`.

    assert not await change(world, how, site + hook + PUBLIC)
    assert [*world.running_images()] == ["site", "hook"]
    assert not await read_problems(world)

    assert await change(world, how, site + hook, "consent=access")


@pytest.mark.parametrize(
    ("site", "advice", "added"),
    [
        (SITE, "basic-auth", PASSWORD),
        (SITE, "allow", ALLOW),
        (OPEN_SITE + TABLE, 'route."/hook/admin"', TABLE.replace("site", "hook")),
    ],
)
async def test_the_advised_protection_is_accepted(world, site, advice, added):
    await start(world, "up", site)

    assert advice in await change(world, "up", site + HOOK)
    assert not await change(world, "up", site + HOOK + added)


async def test_a_service_without_a_web_process_needs_no_host(world):
    await start(world, "up", SITE)

    assert "web = false" in await change(world, "up", SITE + API)
    assert not await change(world, "up", f'{SITE}{API}web = false\nprocess.server.command = "serve"\n')


@pytest.mark.parametrize("earlier", [None, "", SITE], ids=["nothing", "sample", "fresh"])
async def test_a_first_start_is_refused(world, earlier):
    if earlier is not None:
        await world.start(earlier)
        await world.lb.kill()
    running = world.running_images()

    with pytest.raises(BackendError, match="hook"):
        await world.start(SITE + HOOK, fresh=bool(earlier))
    assert world.running_images() == running


async def test_both_services_in_a_first_up_are_refused(world):
    await world.start("", empty=True)
    assert await change(world, "up", SITE + HOOK)
    assert not world.running_images()


async def test_the_services_of_other_projects_count(world):
    await start(world, "up", SITE)
    assert await change(world, "up", HOOK, project="two")
    assert await change(world, "apply", HOOK)


@pytest.mark.parametrize("how", WAYS)
async def test_a_new_control_is_not_refused_for_a_neighbor(world, how):
    await start(world, how, OPEN_SITE + HOOK)

    assert not await change(world, how, SITE + HOOK.replace("hook:1", "hook:2"))
    assert world.controllers["site"].published_entry.options.basic_auth
    (problem,) = await read_problems(world)
    assert_mentions(problem, "site/hook", PUBLIC.strip())

    # Nor is another password, which may lock somebody out.
    assert not await change(world, how, SITE.replace("ann:", "bob:") + HOOK)


@pytest.mark.parametrize("before", [HOOK + PUBLIC, HOOK + ALLOW, HOOK.replace('"site"', '"other"')])
async def test_a_new_control_does_not_excuse_a_service_that_opens_itself(world, before):
    await start(world, "up", OPEN_SITE + before)
    assert await change(world, "up", SITE + HOOK, "consent=access")


async def test_a_plan_names_only_the_neighbors_that_it_leaves_open(world):
    async def list_warnings(text):
        services = {"site": {"options": tomllib.loads(text)["service"]["site"]}}
        _, result = await world.admin_request("PUT", "/lb/projects/one", {"services": services})
        await world.settle()
        return [note["message"] for note in result["plan"]["notes"] if note.get("is_warning")]

    await start(world, "up", OPEN_SITE + HOOK)
    (warning,) = await list_warnings(SITE)
    assert "site/hook" in warning
    assert not await list_warnings(SITE.replace("site:1", "site:2"))


@pytest.mark.parametrize("how", ["up", "apply"])
async def test_a_stored_leak_serves_until_its_next_change_fixes_it(world, how):
    await start_with_leak(world, how)
    assert await world.request("site", "/hook") == "hook"
    (problem,) = await read_problems(world)
    assert_mentions(problem, "site/hook", PUBLIC.strip(), how)
    assert "site/hook" in str((await world.admin_request("GET", "/lb/services/site/status"))[1]["problems"])

    assert await change(world, how, SITE + HOOK.replace("hook:1", "hook:2"))
    status, message = await world.admin_request("POST", "/lb/services/hook/deploy", {"image": "hook:3"})
    assert status == 409
    assert_mentions(message, PUBLIC.strip(), how)

    for path, body in [
        ("site/deploy", {"image": "site:2"}),
        ("hook/rollback", {"scope": "service"}),
        ("hook/processes/web/scale", {"replicas": 2}),
        ("hook/replicas/hook-1/restart", None),
    ]:
        await world.call("POST", f"/{path}", body)
        await world.settle()
    assert world.running_images() == {"site": ["site:2"], "hook": ["hook:1"] * 2}

    assert not await change(world, how, SITE + HOOK.replace("hook:1", "hook:2") + PUBLIC)
    assert not await read_problems(world)


async def test_down_removes_a_stored_leak(world):
    await start_with_leak(world, "up")
    assert (await world.admin_request("DELETE", "/lb/projects/one?services=hook"))[0] == 200


@pytest.mark.parametrize("how", ["sighup", "kill"])
async def test_a_stored_leak_blocks_only_its_own_edits_at_a_reload(world, how):
    await start_with_leak(world, "sighup")
    hook = HOOK.replace("hook:1", "hook:2")

    assert not await change(world, how, SITE.replace("site:1", "site:2") + hook)
    assert await change(world, how, SITE.replace("site:1", "site:2") + HOOK)
    assert world.running_images() == {"site": ["site:2"], "hook": ["hook:2"]}


async def test_a_rollback_keeps_public(world):
    await start(world, "up", SITE + HOOK + PUBLIC)
    assert not await change(world, "up", SITE + HOOK.replace("hook:1", "hook:2") + PUBLIC)

    assert not (await world.call("POST", "/hook/rollback", {"check": True}))["notes"]


async def test_a_file_with_a_protection_is_not_refused_for_a_rollback(world):
    await start(world, "apply", SITE + HOOK + PUBLIC)
    assert not await change(world, "apply", SITE + HOOK + ALLOW)
    await world.call("POST", "/hook/rollback", {"restore_access": True})
    await world.settle()

    assert not await change(world, "apply", SITE + HOOK + ALLOW)
    assert any("site/hook" in problem for problem in await read_problems(world))


# Consent


async def test_a_rollback_needs_consent_to_give_a_path_back_to_a_public_service(world):
    await start(world, "up", SITE + HOOK.replace('"/hook"', '["/hook", "/old"]') + PUBLIC)
    assert not await change(world, "up", SITE + HOOK + PUBLIC)

    assert (await world.call("POST", "/hook/rollback", {"check": True}))["costs"] == ["hook:access"]


@pytest.mark.parametrize("how", WAYS)
async def test_public_consents_only_where_nobody_can_be_asked(world, how):
    await start(world, how, SITE)
    assert bool(await change(world, how, OPEN_SITE + PUBLIC)) is (how in ("up", "apply"))


@pytest.mark.parametrize("how", WAYS)
async def test_a_public_from_before_does_not_consent_to_a_lost_line(world, how):
    await start(world, how, OPEN_SITE + PUBLIC + TABLE)

    refusal = await change(world, how, OPEN_SITE + PUBLIC)
    assert "/hook/admin" in refusal
    assert PUBLIC.strip() not in refusal
    assert world.controllers["site"].published_entry.options.route


@pytest.mark.parametrize("how", WAYS)
async def test_single_sign_on_replaces_a_password_without_consent(world, how):
    await start(world, how, SITE)
    assert not await change(world, how, f'{OPEN_SITE}forward-auth = "service://hook/"\n{HOOK}')


async def test_a_path_that_falls_back_to_a_public_service_needs_consent(world):
    await start(world, "apply", OPEN_SITE + PUBLIC + HOOK + PASSWORD)
    assert "site/hook" in await change(world, "apply", OPEN_SITE + PUBLIC)


async def test_a_public_service_needs_consent_for_a_private_path(world):
    site = SITE + 'private = "/hook/keys"\n'
    await start(world, "apply", site)
    assert "site/hook/keys" in await change(world, "apply", site + HOOK + PUBLIC)


@pytest.mark.parametrize("how", WAYS)
async def test_only_a_start_keeps_a_password_that_is_not_the_last_protection(world, how):
    await start(world, how, SITE + ALLOW)

    assert ("LB_BASIC_AUTH" in await change(world, how, OPEN_SITE + ALLOW)) is (how == "kill")
    assert bool(world.controllers["site"].published_entry.options.basic_auth) is (how == "kill")


async def test_a_header_of_forward_auth_is_not_dropped_without_consent(world):
    site = OPEN_SITE + 'forward-auth = "http://auth/"\n'
    await start(world, "up", site + 'forward-auth-header = "Remote-User"\n')

    assert "Remote-User" in await change(world, "up", site)
    assert not await change(world, "up", site + 'forward-auth-header = "remote-*"\n')
    assert not await change(world, "up", SITE)


async def test_an_edit_is_judged_by_the_controls_that_a_rollback_has_left(world):
    await start(world, "apply", OPEN_SITE + ALLOW)
    assert not await change(world, "apply", SITE + ALLOW)
    await world.call("POST", "/site/rollback", {"restore_access": True})
    await world.settle()

    # The file still has its password, but only the edit would take effect.
    assert "opens site" in await change(world, "apply", SITE)


@pytest.mark.parametrize("how", WAYS)
@pytest.mark.parametrize("control", [PASSWORD, 'private = "/keys"\n', TABLE])
async def test_a_control_is_not_lost_on_the_way_to_another_host(world, how, control):
    moved = service_table("site", host="new", bake=0)
    await start(world, how, OPEN_SITE + control)

    assert "opens new" in await change(world, how, moved)
    assert not await change(world, how, moved + control)


@pytest.mark.parametrize("text", [OPEN_SITE, service_table("store", bake=0) + 'renamed-from = "site"\n'])
async def test_a_control_is_not_lost_between_down_and_up(world, text):
    await start(world, "up", SITE)
    await world.admin_request("DELETE", "/lb/projects/one?services=site")
    await world.restart("stop", empty=True)

    assert "removes basic-auth" in await change(world, "up", text)
    assert not await change(world, "up", text + PASSWORD)


async def test_forget_ends_the_controls_of_a_service(world):
    await start(world, "up", SITE)
    await world.admin_request("DELETE", "/lb/projects/one?services=site")
    assert (await world.admin_request("DELETE", "/lb/retired/site"))[0] == 200

    assert not await change(world, "up", OPEN_SITE)


async def test_the_controls_of_a_former_name_count_only_once(world):
    store = service_table("store", bake=0) + 'renamed-from = "site"\n'
    for name, text in [("site", SITE), ("store", store)]:
        await (start(world, "up", text) if name == "site" else change(world, "up", text, "consent=access"))
        assert (await world.admin_request("DELETE", f"/lb/projects/one?services={name}"))[0] == 200

    assert not await change(world, "up", store)


@pytest.mark.parametrize(("keys", "is_refused"), [("", True), (PUBLIC, False), (ALLOW, False)])
async def test_a_private_path_is_no_place_for_an_open_service(world, keys, is_refused):
    await world.start("", empty=True)
    assert bool(await change(world, "up", f'{OPEN_SITE}private = "/hook/"\n{HOOK}{keys}')) is is_refused


@pytest.mark.parametrize("keys", ["", PUBLIC, ALLOW])
async def test_private_is_refused_for_a_path_that_another_service_gets(world, keys):
    site = OPEN_SITE + 'private = ["/hook/keys", "/**/.git"]\n'
    await world.start("", empty=True)

    message = await change(world, "up", site + HOOK + keys, "consent=access")
    assert 'add "/hook/keys" to private of hook' in message
    assert "public" not in message
    assert not await change(world, "up", f'{site}{HOOK}{keys}private = "/hook/keys"\n')
