"""The real proxy in front of a simulated fleet, in virtual time."""

import asyncio
import math
import random
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

from loadbalancer.routing.snapshot import snapshot_maker
from loadbalancer.util.waiting import wait_for_first
from tests.support.fleet.fakes import FakeBackend, advance_time, now, running_service
from tests.support.proxy.rig import proxy_rig
from tests.support.proxy.skew import response

NEVER = (math.inf, 200)
QUICK = (0.02, 200)


class Site:
    """`behave(is_suspect, path)` returns the delay and the status of a response. None closes instead."""

    def __init__(self, service, recorder, rig, behave):
        self.service, self.pool, self.rig, self.behave = service, service.pool, rig, behave
        self.recorder, self.events = recorder, recorder.hostnames_for
        self.suspect = self.pool.snapshot.upstreams[1]

    def follow_fleet(self):
        for upstream in self.pool.snapshot.upstreams:
            connections = self.rig.server.get_pool(self.rig.service, upstream)
            connections.open = partial(self._connect, connections, upstream)
        self.rig.source.publish(self.pool.snapshot)

    async def _connect(self, connections, upstream):
        connection = (
            self.rig.http2_connection(connections) if upstream.http2 else self.rig.connection(connections)
        )
        wire = self.rig.upstream_transports[-1]

        wire.on_write = partial(self.respond, upstream, wire)
        return connection

    def respond(self, upstream, wire, request):
        delay, status = self.behave(upstream is self.suspect, request.split()[1].decode())
        if status is None:
            asyncio.get_running_loop().call_later(delay, wire.disconnect)
        elif delay < math.inf:
            reply = response(status, upstream.hostname.encode())
            asyncio.get_running_loop().call_later(delay, lambda: wire.open and wire.send(reply))

    async def request(self, line="GET /", header="", patience=90):
        """Return the response, or empty bytes if the client has given up."""
        client, has_response = self.rig.connect_client(), asyncio.Event()
        client.on_write = lambda _: has_response.set()
        client.send(f"{line} HTTP/1.1\r\nHost: shop\r\n{header}\r\n".encode())

        await wait_for_first(work=has_response.wait(), timeout=patience)
        client.disconnect(ConnectionResetError())
        return client.written

    def list_paths_of_suspect(self, prefix):
        paths = (f"{prefix}/{number}" for number in range(100))
        return [path for path in paths if self.pool.snapshot.ring.owner(path) == self.suspect.number]

    async def visit(self, seconds, paths=None, *, patience=3, method="GET", header="", rate=5):
        """Send `rate` requests per second, and return how many have failed."""

        async def send(number):
            await advance_time(number / rate)
            path = paths[number % len(paths)] if paths else f"/page/{number}"
            client = self.rig.connect_client()
            lines = header.format(user=number % 10, number=number)
            client.send(f"{method} {path} HTTP/1.1\r\nHost: shop\r\n{lines}\r\n".encode())

            await advance_time(patience)
            client.disconnect(ConnectionResetError())
            return not client.written.startswith(b"HTTP/1.1 200")

        return sum(await asyncio.gather(*map(send, range(rate * seconds))))


@asynccontextmanager
async def running_site(behave, policy="consistent-hash", backend=None, proxy=None, **options):
    async with (
        running_service(backend or FakeBackend(), **options) as (service, recorder),
        proxy_rig(0, **(proxy or {})) as rig,
    ):
        rig.service.accounting.clock = now
        pool = service.pool
        site = Site(service, recorder, rig, behave)
        limit = (proxy or {}).get("max_concurrency", 0)
        make_snapshot = snapshot_maker(policy, "default", 1.25, random.Random(1), limit, clock=now)
        pool.replica_set.options = replace(pool.replica_set.options, make_snapshot=make_snapshot)
        pool.publisher.on_change.append(site.follow_fleet)
        pool.replica_set.publish()
        yield site
        pool.publisher.on_change.remove(site.follow_fleet)
