"""A change waits for the clients whose connections it closes, and their reconnections count."""

import asyncio

import pytest

from tests.support.control.process_types import start
from tests.support.control.rig import service_table
from tests.support.fleet.fakes import advance_time, wait_until


@pytest.mark.parametrize(("status", "image"), [(101, "shop:2"), (500, "shop:1")])
@pytest.mark.virtual_time
async def test_reconnections_decide_the_change_of_a_single_replica(world, status, image):
    file = service_table("shop", replicas=1, bake=5, skew_window=10)
    await start(world, file)
    switch = world.lb.directory.services["shop"].switch
    (old,) = switch.snapshot.upstreams
    for _ in range(30):
        old.record_answer(101)
    old.acquire()

    change = asyncio.create_task(world.apply(file.replace("shop:1", "shop:2")))
    await wait_until(lambda: old.drain_expired, within=120)
    old.release()
    await advance_time(3)

    (new,) = switch.snapshot.upstreams
    for _ in range(30):
        new.record_answer(status)

    await change
    await world.settle()
    assert world.running_images() == {"shop": [image]}


async def reconnect_websockets(world, change, *, accepted, refused, refused_before=0, clients=30):
    """Run `change` beside open WebSockets, and let the new version get these numbers of handshakes."""
    switch = world.lb.directory.services["shop"].switch
    (old,) = switch.snapshot.upstreams
    old.accepted_websockets, old.ended_websockets, old.refused_websockets = 30, 30 - clients, refused_before
    old.acquire()

    task = asyncio.create_task(change)
    await wait_until(lambda: switch.snapshot.upstreams not in ((), (old,)), within=120)
    (new,) = switch.snapshot.upstreams
    new.successes += 10_000  # Pages must not hide the refusals.
    new.refused_websockets = refused

    # The accepted clients are those of the old version, which come last.
    await wait_until(lambda: old.is_closing_websockets, within=120)
    old.ended_websockets = 30
    old.release()
    await advance_time(3)
    new.accepted_websockets = accepted

    await task
    await world.settle()


@pytest.mark.parametrize(
    ("handshakes", "keys", "image"),
    [
        pytest.param({"accepted": 0, "refused": 30}, {}, "shop:1", id="all-refused"),
        pytest.param({"accepted": 10, "refused": 60}, {}, "shop:1", id="most-refused"),
        pytest.param({"accepted": 0, "refused": 10, "clients": 3}, {}, "shop:1", id="few-clients"),
        pytest.param({"accepted": 0, "refused": 200, "refused_before": 50}, {}, "shop:1", id="login-broken"),
        pytest.param({"accepted": 30, "refused": 200, "refused_before": 5}, {}, "shop:2", id="login"),
        pytest.param({"accepted": 0, "refused": 40, "refused_before": 2000}, {}, "shop:2", id="as-before"),
        pytest.param({"accepted": 0, "refused": 5}, {}, "shop:2", id="scanner"),
        pytest.param({"accepted": 0, "refused": 500, "clients": 0}, {}, "shop:2", id="no-clients"),
        pytest.param({"accepted": 0, "refused": 30}, {"bake": 0}, "shop:2", id="no-bake"),
    ],
)
@pytest.mark.virtual_time
async def test_refused_handshakes_count_if_the_clients_do_not_return(world, handshakes, keys, image):
    file = service_table("shop", replicas=1, **keys)
    await start(world, file)

    await reconnect_websockets(world, world.apply(file.replace("shop:1", "shop:2")), **handshakes)

    assert world.running_images() == {"shop": [image]}


@pytest.mark.virtual_time
async def test_rollback_may_return_to_a_version_without_websockets(world):
    await start(world, service_table("shop", replicas=1))
    await world.apply(service_table("shop", image="shop:2", replicas=1))
    await world.settle()

    rollback = world.call("DELETE", "/shop/deploy")
    await reconnect_websockets(world, rollback, accepted=0, refused=30)

    assert world.running_images() == {"shop": ["shop:1"]}


@pytest.mark.parametrize(
    ("keys", "is_closed_early"),
    [
        ({"replicas": 1, "update_order": "stop-first"}, True),
        ({"replicas": 2, "update_order": "stop-first"}, False),
        ({"replicas": 1}, False),
    ],
    ids=["visitors-wait", "another-serves", "start-first"],
)
@pytest.mark.virtual_time
async def test_drain_closes_websockets_at_once_only_while_visitors_wait(world, keys, is_closed_early):
    file = service_table("shop", **keys)
    await start(world, file)
    old = world.lb.directory.services["shop"].switch.snapshot.upstreams[0]
    old.acquire()

    change = asyncio.create_task(world.apply(file.replace("shop:1", "shop:2")))
    await wait_until(lambda: old.is_closing_websockets, within=120)
    assert old.drain_expired != is_closed_early

    old.release()
    await change


@pytest.mark.virtual_time
async def test_restore_closes_websockets_at_once_and_lets_requests_finish(world):
    await start(world, service_table("shop", replicas=2))
    upstreams = world.lb.directory.services["shop"].switch.snapshot.upstreams
    for upstream in upstreams:
        upstream.acquire()

    world.controllers["shop"].pool.replica_set.quiesce("restore")
    await advance_time(1)

    for upstream in upstreams:
        assert (upstream.is_closing_websockets, upstream.drain_expired) == (True, False)
        upstream.release()
