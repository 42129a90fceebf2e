"""The response to a change tells its client how to ask for the work that the change has ended."""

import asyncio
import tomllib

import pytest

from loadbalancer.api.jobs import ENDED_WORK_HEADER
from loadbalancer.api.log_codes import LogCode
from tests.support.control.memory import Memory
from tests.support.control.moves import CRON, move, up
from tests.support.control.process_types import SHOP, start
from tests.support.control.rig import ServiceBackend, service_table
from tests.support.fleet.fakes import advance_time

WORKERS = ["shop-worker-1", "shop-worker-2"]


@pytest.fixture
def ignored_signals(monkeypatch):
    remove = ServiceBackend.stop

    async def stop(backend, instance, grace):
        await asyncio.sleep(grace)
        instance.log_stop_timeout(grace)
        await remove(backend, instance, 0)

    monkeypatch.setattr(ServiceBackend, "stop", stop)


async def change(world, method, path, body=None):
    """Make a change, and return the query in its response."""
    sent = []
    await world.send(method, path, body, sent)
    await world.settle()
    return dict(sent[0]["headers"])[ENDED_WORK_HEADER.lower().encode()].decode()


async def list_ended(world, query="", key="name"):
    _, message = await world.admin_request("GET", f"/lb/ended-work?{query}")
    assert not message["stopping"]
    return sorted(work[key] for work in message["work"])


@pytest.mark.usefixtures("ignored_signals")
@pytest.mark.virtual_time
async def test_each_change_names_only_its_own_workers(world):
    await start(world, service_table("other"))
    await up(world, SHOP)
    elsewhere = await change(world, "PUT", "/lb/services", tomllib.loads(service_table("other")))

    for method, path, body, expected in [
        ("POST", "services/shop/deploy", {"image": "shop:2"}, WORKERS),
        ("POST", "services/shop/rollback", {}, WORKERS),
        ("POST", "services/shop/replicas/shop-worker-1/restart", None, WORKERS[:1]),
        ("POST", "services/shop/processes/worker/scale", {"replicas": 1}, WORKERS[1:]),
        ("DELETE", "projects/shop?services=shop", None, WORKERS[:1]),
    ]:
        assert await list_ended(world, await change(world, method, f"/lb/{path}", body)) == expected, path

    assert not await list_ended(world, elsewhere)


@pytest.mark.parametrize("command", ["move", "down"])
@pytest.mark.virtual_time
async def test_cancelled_jobs_are_named_unless_their_user_has_stopped_them(world, command):
    await start(world, service_table("other"))
    await up(world, SHOP + CRON.replace("* * * * *", "0 0 29 2 *"))
    await world.call("POST", "/shop/cron/bill/run")
    await world.call("POST", "/shop/jobs", {"command": ["50"]})
    stopped = await world.call("POST", "/shop/jobs", {"command": ["50"]})
    await world.call("DELETE", f"/shop/jobs/{stopped['id']}")

    await (
        move(world, "shop")
        if command == "move"
        else change(world, "DELETE", "/lb/projects/shop?services=shop")
    )
    assert await list_ended(world, key="kind") == ["cron", "run"]


@pytest.mark.usefixtures("ignored_signals")
@pytest.mark.virtual_time
async def test_memory_restart_counts_only_if_a_command_cuts_it_short(world, monkeypatch):
    memory = Memory(monkeypatch)
    await start(world, SHOP + 'max-memory-restart = "100M"\nstop-timeout = 100\n')
    await advance_time(8)
    memory.grow(world, WORKERS[0], 150)
    await advance_time(200)
    assert world.logged(LogCode.STOP_TIMEOUT_EXCEEDED)
    assert not await list_ended(world)

    memory.grow(world, WORKERS[1], 150)
    await advance_time(60)
    await move(world)
    assert await list_ended(world) == [*WORKERS, WORKERS[1]]  # Its successor had started already.


@pytest.mark.parametrize("query", ["since=x", "since=nan", "service=shop"])
@pytest.mark.virtual_time
async def test_invalid_query_is_refused(world, query):
    await start(world, SHOP)
    assert (await world.admin_request("GET", f"/lb/ended-work?{query}"))[0] == 400
