"""An unsafe setting is refused however it arrives, but a service that was stored with one keeps working."""

import signal
import tomllib
from unittest import mock

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.config import unsafe_settings
from loadbalancer.errors import BackendError
from tests.support.assertions import assert_mentions
from tests.support.control.moves import up
from tests.support.control.rig import service_table

pytestmark = pytest.mark.virtual_time

MISTAKE = '[service.shop.env]\nvolume = "uploads:/app/media"\n'
UNSAFE = service_table("shop") + MISTAKE
EDITED = service_table("shop", image="shop:2") + MISTAKE
FIXED = service_table("shop", image="shop:3")


def as_earlier_release():
    return mock.patch.object(unsafe_settings, "_GUARDED_KEYS", ())


async def read_problems(world):
    _, report = await world.admin_request("GET", "/lb/status")
    return [str(problem) for problem in report["problems"]]


async def reload(world, how, text):
    if how == "sighup":
        world.file.write_text(text)
        world.lb.signal(signal.SIGHUP)
    else:
        await world.restart(how, text)
    await world.settle()


@pytest.mark.parametrize("earlier", [None, "", FIXED], ids=["nothing", "sample", "fresh"])
async def test_first_start_is_refused(world, earlier):
    if earlier is not None:
        await world.start(earlier)
        await world.lb.kill()
    running = world.running_images()

    with pytest.raises(BackendError, match="volume"):
        await world.start(UNSAFE, fresh=bool(earlier))
    assert world.running_images() == running


async def test_first_start_without_the_sample_refuses_a_key_at_the_top_level(world):
    with pytest.raises(BackendError, match="top level"):
        await world.start(f'volume = "uploads:/app/media"\n{FIXED}', empty=True)


async def test_first_start_without_any_service_refuses_a_control(world):
    with pytest.raises(BackendError, match="allow"):
        await world.start('allow = "10.0.0.0/8"', empty=True)


@pytest.mark.parametrize("how", ["sighup", "stop", "takeover"])
async def test_edit_is_refused_and_what_ran_keeps_serving(world, how):
    await world.start(service_table("shop"))

    await reload(world, how, EDITED)
    assert world.running_images() == {"shop": ["shop:1"]}
    (problem,) = await read_problems(world)
    assert_mentions(problem, "volume", "not fully applied")
    assert world.logged(LogCode.CONFIG_APPLY_FAILED)
    assert not world.logged(LogCode.APPLIED_CONFIG_RESTORED)  # It advises `--fresh`.

    await reload(world, "sighup", FIXED)
    assert world.running_images() == {"shop": ["shop:3"]}
    assert not await read_problems(world)


@pytest.mark.parametrize("is_project", [False, True])
async def test_stored_service_runs_until_its_next_change_fixes_it(world, is_project):
    async def change(text, query=""):
        if is_project:
            return await up(world, text)
        status, _ = await world.admin_request("PUT", f"/lb/services{query}", tomllib.loads(text))
        await world.settle()
        return status

    with as_earlier_release():
        await world.start("" if is_project else UNSAFE, empty=True)
        await change(UNSAFE)
        await change(EDITED)
    await world.restart("stop", empty=True)

    assert await world.request("shop") == "shop"
    (problem,) = await read_problems(world)
    assert_mentions(problem, "volume", "up" if is_project else "apply")

    assert await change(EDITED) == 400
    status, message = await world.admin_request("POST", "/lb/services/shop/deploy", {"image": "shop:4"})
    assert status == 400
    assert_mentions(message, "volume")

    await world.call("POST", "/shop/deploy", {"version": 1})
    await world.settle()
    assert world.running_images() == {"shop": ["shop:1"]}

    assert await change(FIXED) == 200
    assert not await read_problems(world)

    await world.call("POST", "/shop/deploy", {"version": 1})
    await world.settle()
    (problem,) = await read_problems(world)
    status, message = await world.admin_request("POST", "/lb/services/shop/deploy", {"image": "shop:4"})
    assert status == 400
    for text in (problem, message):
        assert_mentions(text, "volume", "rollback", "up" if is_project else "apply --force")

    assert await change(FIXED, "?force=true") == 200
    assert not await read_problems(world)
    await world.call("POST", "/shop/deploy", {"env": {"volume": "11"}})
    await world.settle()
    assert not await read_problems(world)


@pytest.mark.parametrize("header", ["", '[service.shop.process.mail]\ncommand = "send"\n'])
async def test_variable_from_an_env_file_is_no_problem(world, header):
    (file := world.file.with_name("env")).write_text("volume=11\n")
    await world.start(service_table("shop") + header)
    await world.apply(service_table("blog") + service_table("shop") + header)  # SIGHUP must then merge.
    await reload(world, "sighup", f"{service_table('shop')}{header}env-file = '{file}'\n")

    assert not await read_problems(world)
    await world.call("POST", "/shop/deploy", {"image": "shop:2"})
