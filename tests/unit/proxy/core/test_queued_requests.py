"""Requests that wait for a concurrency slot, from the client's connection to the replica's."""

import asyncio
import re

import pytest

from loadbalancer.api.error_codes import ERROR_CODE_HEADER, ErrorCode
from loadbalancer.net.poller import get_poller
from loadbalancer.proxy.dispatch.concurrency_queue import CallbackWaiter
from loadbalancer.proxy.dispatch.retry_state import RetryState
from loadbalancer.proxy.message.raw_head import get_header
from loadbalancer.routing.snapshot import snapshot_maker
from tests.support.fleet.fakes import advance_time, now
from tests.support.proxy.rig import FakeTransport, ProxyRig, proxy_rig

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


async def fill_queue(proxy: ProxyRig, count: int, pause: float = 0.0) -> list[FakeTransport]:
    """Give the replica one slot, and send `count` requests, of which the first takes the slot."""
    rng = proxy.source.snapshot.rng
    proxy.source.publish(snapshot_maker("consistent-hash", "default", 1.25, rng, 1)(proxy.upstreams))
    proxy.add_idle_connection()
    clients = [proxy.connect_client() for _ in range(count)]
    for number, client in enumerate(clients):
        client.send(b"GET /%d HTTP/1.1\r\nHost: x\r\n\r\n" % number)
        await advance_time(pause)
    return clients


async def respond(proxy: ProxyRig, count: int) -> list[int]:
    """Let the replica respond `count` times, and return the numbers of all requests that it has received."""
    (replica,) = proxy.upstream_transports
    for _ in range(count):
        replica.send(OK)
        await proxy.settle()
    return [int(number) for number in re.findall(rb"GET /(\d+)", replica.written)]


def get_error_code(client: FakeTransport) -> str:
    return get_header(client.written, ERROR_CODE_HEADER.encode()).decode()


def count_waits(proxy: ProxyRig) -> tuple[int, int]:
    """Return the numbers of current and of recorded waits."""
    metrics = proxy.service.dispatcher.metrics
    recorded = re.findall(rb"lb_request_wait_seconds_count (\d+)", metrics.render())
    return metrics.waiting, int(recorded[0])


@pytest.mark.virtual_time
async def test_requests_wait_in_order_without_tasks() -> None:
    async with proxy_rig(max_concurrency=1, queue_timeout=2, queue_size=3) as proxy:
        tasks = len(asyncio.all_tasks())
        clients = await fill_queue(proxy, 5)
        await proxy.settle()
        assert (len(asyncio.all_tasks()), count_waits(proxy)) == (tasks, (3, 0))
        assert get_error_code(clients[4]) == ErrorCode.QUEUE_FULL
        assert await respond(proxy, 4) == [0, 1, 2, 3]
        assert all(client.written.endswith(b"ok") for client in clients[:4])
        assert count_waits(proxy) == (0, 3)
        assert not proxy.service.dispatcher._concurrency_queue._deadlines


@pytest.mark.virtual_time
async def test_each_request_times_out_at_its_own_deadline() -> None:
    async with proxy_rig(max_concurrency=1, queue_timeout=2) as proxy:
        clients = await fill_queue(proxy, 4, pause=0.3)
        await respond(proxy, 1)  # The request for which the timer was set leaves the queue.
        for client, deadline in ((clients[2], 2.6), (clients[3], 2.9)):
            await advance_time(deadline - 0.01 - now())
            assert not client.written
            await advance_time(0.02)
            assert get_error_code(client) == ErrorCode.NO_HEALTHY_REPLICA
        assert count_waits(proxy) == (0, 3)
        assert await respond(proxy, 1) == [0, 1]


@pytest.mark.virtual_time
async def test_client_that_leaves_passes_its_slot_on() -> None:
    async with proxy_rig(max_concurrency=1, queue_timeout=2) as proxy:
        clients = await fill_queue(proxy, 4)
        clients[1].disconnect(ConnectionResetError())
        proxy.upstream_transports[0].send(OK)
        clients[2].disconnect(ConnectionResetError())  # It has the slot, but has not been resumed yet.
        await proxy.settle()
        assert await respond(proxy, 1) == [0, 3]
        assert count_waits(proxy) == (0, 3)


@pytest.mark.virtual_time
async def test_request_that_ends_after_its_wakeup_is_not_resumed() -> None:
    resumed: list[None] = []
    waiters = [CallbackWaiter(RetryState("key"), get_poller(), resumed.append) for _ in range(2)]
    for waiter in waiters:
        waiter.wake()
    assert not resumed

    waiters[0].cancel()
    await asyncio.sleep(0)
    assert len(resumed) == 1


@pytest.mark.virtual_time
async def test_wait_continues_through_pause() -> None:
    async with proxy_rig(max_concurrency=1, queue_timeout=2, queue_size=1) as proxy:
        clients = await fill_queue(proxy, 2)
        proxy.source.pause(now() + 3)
        await advance_time(3.5)
        assert count_waits(proxy) == (1, 0)
        assert await respond(proxy, 2) == [0, 1]
        assert clients[1].written.endswith(b"ok")
        assert count_waits(proxy) == (0, 1)
