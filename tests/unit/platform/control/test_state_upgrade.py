"""What waits while the upgrade of an earlier release's state is pending, and what its commit writes."""

import asyncio
import json
from unittest.mock import AsyncMock

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.storage import StateStorage
from loadbalancer.fleet.state.store import StateStore
from loadbalancer.migrations.formats import decode_document
from loadbalancer.platform.control.earlier_state import COPY_NAME, EarlierState
from loadbalancer.platform.state.service_list import DesiredServiceList
from loadbalancer.util.fifo_lock import FifoReadWriteLock
from tests.support.control.rig import ControlPlaneRig
from tests.support.fleet.fakes import advance_time
from tests.support.format_2 import to_format_2

pytestmark = pytest.mark.virtual_time

SHOP = '[service.shop]\nimage = "shop:1"\nhost = "shop.test"\nreplicas = 1\n'
BLOG = '[service.blog]\nimage = "blog:1"\nhost = "blog.test"\nreplicas = 1\n'
CRON = 'cron.mail = { schedule = "* * * * *", command = "1" }\n'


class Obstacle:
    """Stands for whatever may still return to the earlier release."""

    def __init__(self, world: ControlPlaneRig) -> None:
        self.reason = "`up` has not finished"
        world.on_launch.append(lambda lb: setattr(lb.active.upgrade, "_find_obstacle", self._find))

    async def _find(self) -> str:
        return self.reason


def read_states(world: ControlPlaneRig) -> dict[str, str]:
    return {name: engine.saved_state for name, engine in world.engines.items() if engine.saved_state}


async def leave_earlier_state(world: ControlPlaneRig, text: str) -> dict[str, str]:
    await world.start(text)
    await world.settle()
    return await kill_as_earlier_release(world)


async def kill_as_earlier_release(world: ControlPlaneRig) -> dict[str, str]:
    """Kill the load balancer, give its documents format 2, and return them."""
    await world.lb.kill()

    for name, saved in read_states(world).items():
        world.engines[name].saved_state = json.dumps(to_format_2(saved))
    return read_states(world)


@pytest.mark.parametrize("image", ["shop:1", "shop:2"])
async def test_an_edit_at_the_start_replaces_and_removes_nothing_until_the_commit(
    world: ControlPlaneRig, image: str
) -> None:
    earlier = await leave_earlier_state(world, SHOP + BLOG)
    obstacle = Obstacle(world)

    await world.start(SHOP.replace("shop:1", image))
    await advance_time(120)
    assert world.running_images() == {"shop": ["shop:1"], "blog": ["blog:1"]}
    assert read_states(world) == earlier
    assert not await world.get_config_errors()

    obstacle.reason = ""
    await world.settle()
    assert world.running_images() == {"shop": [image]}

    states = read_states(world)
    assert json.loads(states.pop(COPY_NAME)) == earlier
    assert {decode_document(text)["format"] for text in states.values()} == {3}


async def test_cron_jobs_wait_for_the_commit(world: ControlPlaneRig) -> None:
    await leave_earlier_state(world, SHOP + CRON)
    obstacle = Obstacle(world)
    world.migrations.clear()

    await world.start()
    await advance_time(180)
    assert not world.migrations

    obstacle.reason = ""
    await advance_time(61)
    assert world.migrations


async def test_a_change_waits_for_the_commit_and_is_refused_without_it(world: ControlPlaneRig) -> None:
    await leave_earlier_state(world, SHOP)
    obstacle = Obstacle(world)
    await world.start()

    status, message = await world.admin_request("POST", "/add", {"n": 1})
    assert (status, world.last_error_code) == (409, ErrorCode.UPGRADE_PENDING)
    assert obstacle.reason in message

    asyncio.get_running_loop().call_later(3, setattr, obstacle, "reason", "")
    assert (await world.admin_request("POST", "/add", {"n": 1}))[0] == 200
    assert len(decode_document(world.engines["shop"].saved_state)["members"]) == 2


async def test_only_a_change_commits_while_no_service_serves(world: ControlPlaneRig) -> None:
    world.is_bad_image_fixed = True
    earlier = await leave_earlier_state(world, SHOP.replace("shop:1", "bad:1"))

    world.is_bad_image_fixed = False
    await world.restart("reboot")
    await advance_time(60)
    assert read_states(world) == earlier

    await world.apply(SHOP)
    await world.settle()
    assert world.running_images() == {"shop": ["shop:1"]}


async def test_an_unfinished_deployment_commits_although_no_service_serves(world: ControlPlaneRig) -> None:
    world.is_bad_image_fixed = True
    await world.start(SHOP.replace("shop:1", "bad:1").replace("replicas = 1", "replicas = 3"))
    await world.call("POST", "/shop/deploy", {"image": "shop:2"})
    await kill_as_earlier_release(world)

    world.is_bad_image_fixed = False
    await world.restart("reboot")
    await advance_time(60)
    assert world.logged(LogCode.STATE_UPGRADED)


async def test_a_held_store_accepts_a_strict_update_and_saves_it_later() -> None:
    storage = AsyncMock(StateStorage)
    store = StateStore(DesiredServiceList(), FifoReadWriteLock(), AsyncMock())
    store.is_held = lambda: True
    await store.open(storage)

    await store.update(lambda state: state.with_withdrawn(["shop"]), strict=True)
    storage.write_state.assert_not_called()

    store.is_held = lambda: False
    await store.flush()
    storage.write_state.assert_awaited_once_with(DesiredServiceList(withdrawn=("shop",)).serialize())


async def test_no_service_is_written_before_the_list(world: ControlPlaneRig, monkeypatch) -> None:
    earlier = await leave_earlier_state(world, SHOP)
    obstacle = Obstacle(world)
    await world.start()

    failure = AsyncMock(side_effect=BackendError("the disk is full"))
    monkeypatch.setattr(world.lb.active._manager.store, "_save", failure)
    obstacle.reason = ""
    await advance_time(60)
    assert read_states(world)["shop"] == earlier["shop"]


async def test_nothing_is_upgraded_without_its_copy(world: ControlPlaneRig, monkeypatch) -> None:
    async def fail(*_: object) -> None:
        raise BackendError("the disk is full")

    earlier = await leave_earlier_state(world, SHOP)
    with monkeypatch.context() as patch:
        patch.setattr(EarlierState, "write_copy", fail)
        await world.start()
        assert "the disk is full" in (await world.admin_request("POST", "/add", {"n": 1}))[1]
        assert read_states(world) == earlier

    await advance_time(1)
    assert len(world.logged(LogCode.STATE_UPGRADE_FAILED)) == len(world.logged(LogCode.STATE_UPGRADED)) == 1


async def test_a_revert_is_refused_during_a_deployment_and_outlasts_the_stop(world: ControlPlaneRig) -> None:
    earlier = await leave_earlier_state(world, SHOP)
    await world.start()

    await world.call("POST", "/shop/deploy", {"image": "shop:2", "bake": 60})
    status, message = await world.admin_request("POST", "/lb/revert-upgrade")
    assert (status, "being deployed" in message) == (409, True)

    await world.call("DELETE", "/shop/deploy")
    await world.settle()
    for _ in range(2):
        assert (await world.admin_request("POST", "/lb/revert-upgrade"))[0] == 200

    await advance_time(60)
    await world.lb.spawn(world.lb.active.close())
    assert read_states(world) == earlier


async def test_a_revert_keeps_the_records_of_cron_runs(world: ControlPlaneRig) -> None:
    await leave_earlier_state(world, SHOP + CRON)
    await world.start()
    await advance_time(300)
    assert (await world.admin_request("POST", "/lb/revert-upgrade"))[0] == 200

    saved = json.loads(world.engines["shop"].saved_state)
    assert (saved["format"], saved["cron"]["mail"]["last_run"]["status"]) == (2, "succeeded")

    await world.restart("kill")
    await advance_time(120)
    assert not world.logged(LogCode.CRON_FAILED)


async def test_a_revert_accepts_the_version_of_a_resumed_deployment(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    await world.call("POST", "/shop/deploy", {"image": "shop:2", "bake": 60})
    await advance_time(10)
    await kill_as_earlier_release(world)

    await world.start()
    await advance_time(120)
    await world.call("POST", "/shop/deploy", {"image": "shop:3", "bake": 0})
    await world.settle()
    status, message = await world.admin_request("POST", "/lb/revert-upgrade")
    assert (status, "rollback 2" in message) == (409, True)

    await world.call("POST", "/shop/rollback", {"version": 2})
    await world.settle()
    assert (await world.admin_request("POST", "/lb/revert-upgrade"))[0] == 200

    await world.restart("kill")
    await advance_time(120)
    assert world.running_images() == {"shop": ["shop:2"]}


async def test_a_standby_that_knows_of_a_revert_does_not_upgrade_again(world: ControlPlaneRig) -> None:
    earlier = await leave_earlier_state(world, SHOP)
    await world.start()
    assert (await world.admin_request("POST", "/lb/revert-upgrade"))[0] == 200

    standby = await world.start_standby()
    standby.basis.is_upgrade_reverted = world.lb.basis.is_upgrade_reverted
    await world.take_over(standby)
    await advance_time(60)

    status, message = await world.admin_request("POST", "/lb/services/shop/add", {"n": 1})
    assert (status, "reverted" in message) == (409, True)
    assert await world.request("shop.test") == "shop"
    assert read_states(world) == earlier


async def test_a_fresh_start_deletes_the_copy(world: ControlPlaneRig) -> None:
    await leave_earlier_state(world, SHOP)
    await world.start()
    assert COPY_NAME in read_states(world)

    await world.restart("stop", fresh=True)
    assert COPY_NAME not in read_states(world)
