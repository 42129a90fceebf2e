"""The first requests of a burst start over several iterations, and none is lost while it waits."""

import asyncio

import pytest

from loadbalancer.proxy.services.router import Router, ServiceRoute
from loadbalancer.proxy.transport import burst_queue
from loadbalancer.proxy.transport.burst_queue import BURST_REQUESTS, MIN_STARTS_PER_ITERATION
from loadbalancer.telemetry.counters import HELD_IN_BURST, Counters
from tests.support.proxy.rig import proxy_rig
from tests.support.proxy.services import LOCKED, make_service

REQUEST = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"


def send_together(proxy, count):
    """Send requests on `count` new connections, as if one poll had reported them all."""
    poller = proxy.server.batch.poller
    poller.latest_events = count
    poller.total_events += count

    clients = [proxy.connect_client() for _ in range(count)]
    for client in clients:
        client.send(REQUEST)
    return clients


def count_held(service):
    return service.accounting.metrics.counters.open_connections[HELD_IN_BURST]


def disconnect(clients):
    for client in clients:
        client.disconnect()


@pytest.mark.virtual_time
async def test_burst_starts_gradually_and_keeps_up_with_other_traffic():
    async with proxy_rig() as proxy:
        clients = send_together(proxy, BURST_REQUESTS + 100)
        assert proxy.in_flight == BURST_REQUESTS

        await asyncio.sleep(0)
        assert proxy.in_flight == BURST_REQUESTS + MIN_STARTS_PER_ITERATION

        proxy.server.batch.poller.total_events += 1000
        await asyncio.sleep(0)
        assert proxy.in_flight == len(clients)
        disconnect(clients)


@pytest.mark.virtual_time
async def test_admin_request_does_not_wait():
    async with proxy_rig() as proxy:
        proxy.server.serves_admin = False  # The proxy then responds by itself.
        clients = send_together(proxy, BURST_REQUESTS + 1)

        admin = proxy.connect_client()
        admin.send(b"GET /lb/rep HTTP/1.1\r\nHost: x\r\n\r\n")
        assert not proxy.server.burst_queue.release(admin.protocol)

        await proxy.settle()
        assert admin.written.startswith(b"HTTP/1.1 404")
        disconnect([admin, *clients])


@pytest.mark.virtual_time
async def test_waiting_request_precedes_the_next_event_of_its_connection():
    async with proxy_rig() as proxy:
        clients = send_together(proxy, BURST_REQUESTS + 5)
        pipelining, half_closed, drained, timed_out, gone = clients[-5:]
        assert count_held(proxy.service) == 5

        pipelining.send(REQUEST)
        half_closed.send_eof()
        drained.protocol.drain()
        timed_out.protocol.handle_timeout()
        gone.disconnect()
        assert count_held(proxy.service) == 0
        assert proxy.in_flight == BURST_REQUESTS + 4

        await proxy.settle()
        assert proxy.in_flight == BURST_REQUESTS + 4
        disconnect(clients)


@pytest.mark.virtual_time
async def test_duration_includes_the_wait_only_of_a_held_request(monkeypatch):
    now = 100.0
    monkeypatch.setattr(burst_queue, "precise_time", lambda: now)

    async with proxy_rig() as proxy:
        proxy.service.accounting.clock = lambda: now
        clients = send_together(proxy, BURST_REQUESTS + 3)
        disconnect(clients[:-3])

        now += 2
        await proxy.settle()
        disconnect([*clients[-3:], *send_together(proxy, 1)])

        totals = proxy.service.accounting.metrics.get_totals().values()
        assert sum(each.seconds for each in totals) == 3 * 2


@pytest.mark.virtual_time
async def test_proxy_process_reports_held_requests():
    async with proxy_rig() as proxy:
        clients = send_together(proxy, BURST_REQUESTS + 3)

        control_plane = Counters()
        control_plane.add_delta(proxy.server.counters.take_delta())

        assert control_plane.open_connections[HELD_IN_BURST] == 3
        assert proxy.service.accounting.metrics.waiting == 0
        disconnect(clients)


@pytest.mark.parametrize(
    ("packet", "is_for_shop"),
    [
        (b"GET /shop/cart HTTP/1.1\r\nhost: Shop.test:80\r\n\r\n", True),
        (b"GET /other HTTP/1.1\r\nHost: shop.test\r\n\r\n", False),
        (b"GET /shop HTTP/1.1\r\n", False),
        (b"GET /shop/\xff%\0/../.. HTTP/1.1\r\nHost: shop.test", False),
        (b"GET ?\xff HTTP/1.1\r\nHost: shop.test", False),
        (b"\xff\nHost: [\xff", False),
    ],
)
@pytest.mark.virtual_time
async def test_held_request_counts_for_its_own_service(packet, is_for_shop):
    async with proxy_rig() as proxy:
        shop = make_service("shop", **LOCKED)
        proxy.server.router = Router([(ServiceRoute(host="shop.test", path="/shop"), shop)])
        clients = send_together(proxy, BURST_REQUESTS + 1)

        client = proxy.connect_client()
        client.send(packet)

        assert count_held(shop) == is_for_shop
        disconnect([client, *clients])


@pytest.mark.virtual_time
async def test_packet_can_be_held_without_counters():
    async with proxy_rig() as proxy:
        clients = send_together(proxy, BURST_REQUESTS + 1)
        client = proxy.connect_client()

        proxy.server.burst_queue.hold(client.protocol, REQUEST)
        assert count_held(proxy.service) == 1

        assert proxy.server.burst_queue.release(client.protocol)
        assert proxy.in_flight == BURST_REQUESTS + 1
        disconnect([client, *clients])
