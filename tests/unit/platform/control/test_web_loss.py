"""`apply`, SIGHUP and a start advise when an edit takes a web process or its requests away."""

import signal

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.control.rig import ControlPlaneRig

SHOP = '[service.shop]\nimage = "shop:1"\nreplicas = 1\nbake = 0\n'
CRON = 'cron.nightly = { schedule = "@daily", command = "1" }\n'


async def list_costs(world: ControlPlaneRig, how: str, text: str) -> list[str]:
    if how == "apply":
        notes = (await world.apply(text))["plan"]["notes"]
        return [note["message"] for note in notes if "cost" in note]

    world.log.clear()
    if how == "reload":
        world.file.write_text(text)
        world.lb.signal(signal.SIGHUP)
    else:
        await world.restart(how, text)
    await world.settle()
    return [line["reason"] for line in world.logged(LogCode.CONFIG_APPLY_FAILED)]


@pytest.mark.smoke
@pytest.mark.parametrize("how", ["stop", "apply", "reload", "takeover"])
@pytest.mark.parametrize(
    ("edited", "advice"),
    [
        (SHOP + CRON, "web = true"),
        (SHOP + CRON + "web = false\n", None),
        (SHOP + CRON + "web = true\n", None),
        (SHOP.replace('image = "shop:1"\n', ""), "`image`"),
    ],
)
@pytest.mark.virtual_time
async def test_a_lost_web_process(world: ControlPlaneRig, how: str, edited: str, advice: str | None) -> None:
    await world.start(SHOP)

    costs = await list_costs(world, how, edited)
    assert [advice in cost for cost in costs] == [True] * bool(advice)


@pytest.mark.virtual_time
async def test_a_deployed_image_is_not_taken_for_the_sample(world: ControlPlaneRig) -> None:
    await world.start('command = "serve"\nreplicas = 1\n')
    await world.call("POST", "/default/deploy", {"image": "shop:2", "bake": 0})
    await world.settle()

    assert await list_costs(world, "stop", "replicas = 1\n") == []


@pytest.mark.virtual_time
async def test_routes_that_a_rollback_has_restored_do_not_move(world: ControlPlaneRig) -> None:
    await world.start(SHOP + 'host = "a.test"\n')
    await world.apply(SHOP + 'host = "b.test"\n')
    await world.settle()
    await world.call("DELETE", "/shop/deploy")
    await world.settle()

    plan = (await world.apply(SHOP + 'host = "b.test"\ncompress = true\n', "?check=true"))["plan"]
    assert plan["changes"][0]["edits"] == [{"key": "compress", "action": "add"}]
    assert plan["notes"] == []
