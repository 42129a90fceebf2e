"""A simulated service whose visitors come through the real proxy, in virtual time."""

import asyncio
import math
import random
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

from loadbalancer.platform.status.traffic_sampler import TrafficSampler
from loadbalancer.routing.snapshot import snapshot_maker
from loadbalancer.telemetry.metrics import ServiceMetrics
from tests.support.fleet.fakes import FakeBackend, advance_time, now, running_service
from tests.support.proxy.rig import proxy_rig
from tests.support.proxy.skew import response

REQUESTS_PER_SECOND = 10


@asynccontextmanager
async def visited_service(get_delay, *, replicas=3, patience=3, seed=1, **proxy_options):
    """Yield the service and its status monitor.

    `get_delay(upstream, page)` returns the seconds until a replica responds to the page with that number.
    Visitors leave after `patience` seconds.
    """
    loop, rng = asyncio.get_running_loop(), random.Random(seed)

    async def connect(connections, upstream):
        connection = rig.connection(connections)
        wire = rig.upstream_transports[-1]

        def respond(request):
            delay = get_delay(upstream, int(request.split()[1][1:]))
            if delay < math.inf:
                loop.call_later(delay, lambda: wire.open and wire.send(response(200, b"")))

        wire.on_write = respond
        return connection

    def follow_fleet():
        for upstream in pool.snapshot.upstreams:
            connections = rig.server.get_http1_pool(rig.service, upstream)
            connections.open = partial(connect, connections, upstream)
        rig.source.publish(pool.snapshot)

    async def visit():
        while True:
            for _ in range(REQUESTS_PER_SECOND):
                client = rig.connect_client()
                client.send(b"GET /%d HTTP/1.1\r\nHost: shop\r\n\r\n" % rng.randrange(1000))
                loop.call_later(patience, client.disconnect, ConnectionResetError())
                await advance_time(1 / REQUESTS_PER_SECOND)
            sampler.sample()

    async with (
        running_service(FakeBackend(), replicas=replicas) as (service, _),
        proxy_rig(0, **proxy_options) as rig,
    ):
        pool, sampler = service.pool, TrafficSampler(service, ServiceMetrics())
        sampler.start()
        rig.service.accounting.clock = now

        make_snapshot = snapshot_maker("consistent-hash", "default", 1.25, random.Random(seed), clock=now)
        pool.replica_set.options = replace(pool.replica_set.options, make_snapshot=make_snapshot)
        pool.publisher.on_change.append(follow_fleet)
        pool.replica_set.publish()

        visitors = asyncio.create_task(visit())
        try:
            yield service, sampler.monitor
        finally:
            visitors.cancel()
            await advance_time(patience + 1)
            pool.publisher.on_change.remove(follow_fleet)
