"""A command says which part of an edit has no effect yet, and claims no loss that does not happen."""

import signal
import tomllib
from dataclasses import replace

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.control.rig import service_table
from tests.support.control.versions import roll_back
from tests.support.fleet.fakes import advance_time
from tests.support.middleware_rig import ANN_ENTRY

pytestmark = pytest.mark.virtual_time

PROXIES = 'trusted-proxies = ["192.0.2.0/24"]\n'


async def up(world, name="shop", **options):
    service = {"options": {"image": f"{name}:1", "replicas": 1, **options}}
    body = {"services": {name: service}, "names": [name]}
    status, result = await world.admin_request("PUT", f"/lb/projects/{name}", body)
    assert (status, result["failures"]) == (200, [])
    await world.settle()
    return result


def find_notes(result, words):
    return [note["message"] for note in result["plan"]["notes"] if words in note["message"]]


@pytest.mark.parametrize(
    ("edit", "runs"),
    [({}, False), ({"compress": True}, False), ({"image": "shop:2"}, True), ({"env": ["A=1"]}, True)],
)
async def test_new_release_command_runs_or_gets_a_note(world, edit, runs):
    await world.start("")
    await up(world)

    result = await up(world, release_command="1", **edit)
    assert bool(world.migrations) is runs
    assert bool(find_notes(result, "does not run release-command")) is not runs

    assert not find_notes(await up(world, release_command="1", **edit), "release-command")
    assert not find_notes(await up(world, **edit), "release-command")


async def test_apply_notes_a_postponed_release_command(world):
    await world.start(service_table("shop"))
    result = await world.apply(service_table("shop", release_command="1"))
    assert find_notes(result, "does not run release-command")


async def test_up_warns_of_a_service_without_code_only_when_it_becomes_one(world):
    await world.start("", backend="process")
    cron = {"cron": {"nightly": {"schedule": "@daily", "command": "1"}}}

    async def is_warned(shop):
        services = {"blog": {"options": {"command": "serve", "host": "blog.test"}}, "shop": {"options": shop}}
        result = await world.admin_request(
            "PUT", "/lb/projects/shop?consent=web_process", {"services": services}
        )
        await world.settle()
        return bool(find_notes(result[1], "without the code"))

    # A service that has failed to start does not run that way yet.
    for _ in range(2):
        assert await is_warned({"process": {"mail": {"command": "crash"}}})

    assert await is_warned(cron)
    assert not await is_warned(cron)

    assert not await is_warned(cron | {"command": "serve"})
    assert await is_warned(cron)


async def test_apply_names_the_flags_that_override_an_edit(world):
    await world.start("replicas = 3\n", image="shop:1", replicas="1", env=("A=1",), compress=True)

    edited = await world.apply('replicas = 2\nenv = { MODE = "secret" }\n')
    replicas, env = find_notes(edited, "has no effect")
    assert ("--replicas" in replicas, "--env" in env, "secret" in env) == (True, True, False)

    for text in ("replicas = 3\n", 'replicas = 1\nenv = { A = "1" }\ncompress = true\n'):
        assert not find_notes(await world.apply(text), "has no effect")


async def test_reload_names_the_flag_that_overrides_an_edit(world):
    await world.start("compress = true\n", image="shop:1", replicas="1")

    world.file.write_text("replicas = 2\n")
    world.lb.signal(signal.SIGHUP)
    await advance_time(2)

    assert "--replicas" in str(world.logged(LogCode.CONFIG_WARNING))


async def test_apply_promises_no_restart_that_would_drop_an_option(world):
    text = service_table("shop")
    await world.start(text)
    assert not find_notes(await world.apply(text), "--config")

    (note,) = find_notes(await world.apply(PROXIES + text), "--config")
    assert "trusted-proxies" in note
    assert str(world.file) in note

    world.file.write_text(PROXIES + text)
    result = await world.apply(PROXIES + text)
    assert (result["after_restart"], find_notes(result, "--config")) == (["trusted-proxies"], [])


async def test_apply_names_config_to_a_server_without_a_file(world):
    await world.start(service_table("shop"))
    world.lb.basis.configuration = replace(world.lb.basis.configuration, file=None)
    assert find_notes(await world.apply(PROXIES + service_table("shop")), "name it with --config")


@pytest.mark.parametrize("line", ['path = "/api"', "strip-path = true"])
async def test_top_level_path_belongs_in_a_table(world, line):
    await world.start('image = "shop:1"\n')
    status, message = await world.admin_request("PUT", "/lb/services", tomllib.loads(line))
    assert (status, "[service.NAME]" in str(message)) == (400, True)
    assert world.last_error_code is ErrorCode.MISPLACED_OPTION


@pytest.mark.parametrize(
    ("neighbor", "dropped"), [("other.test", []), ("*.example.com", ["shop.example.com"])]
)
async def test_rollback_drops_a_host_only_if_its_requests_leave_the_service(world, neighbor, dropped):
    await world.start("")
    await up(world, "blog", host=neighbor)
    await up(world)
    await up(world, host="shop.example.com")

    (planned,) = (await world.call("POST", "/shop/rollback", {"check": True}))["services"]
    assert planned["dropped_routes"] == dropped


async def test_up_confirms_the_password_that_a_rollback_has_kept(world):
    await world.start("")
    await up(world)
    await up(world, basic_auth=[ANN_ENTRY])
    await roll_back(world)
    assert "--restore-access" in str((await world.call("GET", "/shop/status"))["problems"])

    await up(world, basic_auth=[ANN_ENTRY])
    assert not (await world.call("GET", "/shop/status"))["problems"]


async def test_change_that_does_not_ask_for_a_kept_control_confirms_nothing(world):
    await world.start(service_table("shop"))
    for options in ({"image": "shop:2", "basic_auth": [ANN_ENTRY]}, {"image": "shop:3"}):
        await world.apply(service_table("shop", **options))
        await world.settle()
        await roll_back(world)

    await world.apply(service_table("shop", image="shop:3", replicas=2))
    await world.settle()
    assert "--restore-access" in str((await world.call("GET", "/shop/status"))["problems"])


async def test_failed_change_confirms_no_kept_control(world):
    await world.start(service_table("shop"))
    await world.apply(service_table("shop", image="shop:2", basic_auth=[ANN_ENTRY]))
    await world.settle()
    await world.apply(service_table("shop", image="shop:3", basic_auth=[ANN_ENTRY], allow=["192.0.2.1"]))
    await world.settle()
    await world.call("POST", "/shop/rollback", {"version": 1})
    await world.settle()

    await world.apply(service_table("shop", image="nosuch", basic_auth=[ANN_ENTRY], allow=["192.0.2.1"]))
    await world.settle()
    assert "--restore-access" in str((await world.call("GET", "/shop/status"))["problems"])
