"""A dry run says what will happen to the replicas and their requests, in virtual time."""

import asyncio

import pytest

from tests.support.control.process_types import process_table, start
from tests.support.control.rig import service_table
from tests.support.middleware_rig import ANN_ENTRY

pytestmark = pytest.mark.virtual_time


async def fetch_forecast(world, path, body=None, method="POST"):
    return "; ".join((await world.call(method, f"/shop/{path}?check=true", body)).get("forecast", []))


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "keeps running"),
        ({"update_order": "stop-first"}, "requests wait"),
        ({"volume": "data:/data"}, "requests wait"),
        ({"volume": "data:/data", "update_order": "start-first"}, "keeps running"),
        ({"update_order": "stop-first", "replicas": 2}, "the other replicas"),
    ],
)
async def test_restart_says_whether_requests_wait(world, options, expected):
    await start(world, service_table("shop", **options))
    assert expected in await fetch_forecast(world, "replicas/shop-1/restart")

    # The forecast must be true.
    publisher = world.controllers["shop"].pool.replica_set.publisher
    restart = asyncio.create_task(world.call("POST", "/shop/replicas/shop-1/restart"))
    has_gap = False
    while not restart.done():
        has_gap |= not publisher.snapshot.upstreams
        await asyncio.sleep(0.01)
    assert has_gap == (expected == "requests wait")


@pytest.mark.parametrize(
    ("options", "count", "expected"),
    [
        ({"replicas": 2}, 1, "stops shop-2 after any open requests; new requests go to"),
        ({"replicas": 2}, 2, "visitors get 503"),
        ({"min_replicas": 0, "target_concurrency": 5}, 1, "the next request waits"),
    ],
)
async def test_removal_says_who_serves_afterwards(world, options, count, expected):
    await start(world, service_table("shop", **options))
    await world.request("shop")
    assert expected in await fetch_forecast(world, "replicas/remove", {"n": count})


async def test_forecast_for_workers_mentions_no_requests(world):
    await start(world, service_table("shop") + process_table("worker", **{"update-order": "stop-first"}))

    restart = await fetch_forecast(world, "replicas/shop-worker-1/restart")
    assert restart == "the worker shop-worker-1 stops before it starts again"
    assert "finish a job" in await fetch_forecast(world, "processes/worker/scale", {"replicas": 0})
    assert await fetch_forecast(world, "processes/web/scale", {"replicas": 2}) == ""


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
async def test_deployment_and_rollback_name_a_gap(world, order):
    await start(world, service_table("shop", update_order=order))
    assert ("requests wait" in await fetch_forecast(world, "deploy")) == (order == "stop-first")

    await world.call("POST", "/shop/deploy", {"image": "shop:2"})
    await world.settle()
    assert ("requests wait" in await fetch_forecast(world, "deploy", method="DELETE")) == (
        order == "stop-first"
    )


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
async def test_cancelling_a_deployment_names_a_gap(world, order):
    await start(world, service_table("shop", update_order=order))
    await world.call("POST", "/shop/deploy", {"env": {"A": "1"}, "bake": 600})
    await asyncio.sleep(60)
    assert (await world.call("GET", "/shop/deploy"))["state"] == "baking"

    forecast = await fetch_forecast(world, "deploy", method="DELETE")
    assert ("requests wait" in forecast) == (order == "stop-first")


@pytest.mark.parametrize(("image", "changes"), [("shop:2", ["image changed"]), ("shop:1", [])])
async def test_rollback_says_that_the_password_stays(world, image, changes):
    await start(world, service_table("shop"))
    await world.apply(service_table("shop", image=image, basic_auth=[ANN_ENTRY]))
    await world.settle()
    assert "does not restore basic-auth" in await fetch_forecast(world, "deploy", method="DELETE")

    await world.call("DELETE", "/shop/deploy")
    await world.settle()
    restored, undone, *_ = (await world.call("GET", "/shop/versions"))["deployments"]
    assert undone["changes"] == [*changes, "basic-auth changed"]
    assert restored["changes"] == changes
