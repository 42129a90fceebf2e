"""A top-level `drain-timeout` beside `[service]` tables keeps a deployed application, but no sample."""

import signal

import pytest

from tests.support.control.rig import service_table

FILE = "drain-timeout = 30\n" + service_table("shop")


async def start_with_default(world, image):
    # The count is the default one, so the stored entry is the one that 1.9.0 has for `FILE`.
    await world.start("replicas = 3\n" + FILE)
    await world.settle()
    if image:
        await world.call("POST", "/default/deploy", {"image": image, "bake": 0})
        await world.settle()


async def load(world, how, text):
    world.file.write_text(text)
    if how == "apply":
        await world.apply(text)
    elif how == "sighup":
        world.lb.signal(signal.SIGHUP)
    else:
        await world.restart(how, text)
    await world.settle()


@pytest.mark.parametrize("how", ["stop", "takeover", "sighup", "apply"])
@pytest.mark.virtual_time
async def test_application_stays_until_the_key_is_removed(world, how):
    await start_with_default(world, "blog:1")

    for step in (how, "stop"):
        await load(world, step, FILE)
        assert world.running_images()["default"] == ["blog:1"] * 3

    await load(world, how, service_table("shop"))
    assert "default" not in world.running_images()


@pytest.mark.parametrize("how", ["stop", "apply"])
@pytest.mark.virtual_time
async def test_sample_is_removed(world, how):
    await start_with_default(world, None)

    await load(world, how, FILE)
    assert "default" not in world.running_images()
