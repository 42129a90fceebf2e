"""The first requests of a burst start over several iterations, and none is lost while it waits."""

import asyncio

from loadbalancer.proxy.transport.burst_queue import BURST_REQUESTS, MIN_STARTS_PER_ITERATION
from tests.support.fleet.fakes import scenario
from tests.support.proxy.rig import proxy_rig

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


def disconnect(clients):
    for client in clients:
        client.disconnect()


@scenario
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


@scenario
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


@scenario
async def test_waiting_request_precedes_the_next_event_of_its_connection():
    async with proxy_rig() as proxy:
        clients = send_together(proxy, BURST_REQUESTS + 5)
        pipelining, half_closed, drained, timed_out, gone = clients[-5:]

        pipelining.send(REQUEST)
        half_closed.send_eof()
        drained.protocol.drain()
        timed_out.protocol.handle_timeout()
        gone.disconnect()
        assert proxy.in_flight == BURST_REQUESTS + 4

        await proxy.settle()
        assert proxy.in_flight == BURST_REQUESTS + 4
        disconnect(clients)
