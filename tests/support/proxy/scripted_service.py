"""The in-memory proxy in virtual time, in front of replicas whose rotation and responses a test decides."""

import asyncio
import random
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial

from loadbalancer.api.error_codes import ERROR_CODE_HEADER
from loadbalancer.proxy.dispatch.sticky import compute_cookie_value
from loadbalancer.proxy.message.raw_head import get_header
from loadbalancer.routing.snapshot import snapshot_maker
from tests.support.fleet.fakes import advance_time, now
from tests.support.proxy.rig import CLIENT, proxy_rig


def cookie_for(hostname):
    """Return the header line of a replica's client, for `sticky = "seat"`."""
    return f"Cookie: seat={compute_cookie_value(hostname).decode()}\r\n"


def session_for(hostname):
    """Return the header line of a session on a replica, for `sticky = "header:Session"`."""
    return f"Session: abc~{compute_cookie_value(hostname).decode()}\r\n"


@dataclass
class Reply:
    """The response that a client has got, and its time on the virtual clock."""

    data: bytes
    time: float

    def get_header(self, name):
        return get_header(self.data, name.encode()).decode()

    @property
    def origin(self):
        """The hostname of the replica that has responded, or the code of the proxy's own error."""
        return self.get_header("replica") or self.get_header(ERROR_CODE_HEADER)

    @property
    def outcome(self):
        return self.origin, self.time


class ScriptedService:
    """Replicas named S1, S2 and so on, which take turns.

    Attributes:
        faults: For a hostname, "refuses", "closes", or the status of its responses.
        received: The hostname and the head of each request that a replica has read.
    """

    def __init__(self, rig, limit):
        self.rig = rig
        self.source = rig.source
        self.replicas = {upstream.hostname: upstream for upstream in rig.upstreams}
        self.faults = {}
        self.received = []
        self._make_snapshot = snapshot_maker("round-robin", "default", 0, random.Random(1), limit)

        rig.service.accounting.clock = now
        for upstream in rig.upstreams:
            pool = rig.server.get_http1_pool(rig.service, upstream)
            pool.open = partial(self._accept, pool, upstream.hostname)

    def publish(self, rotation="", *, ejected="", stalled="", busy=False):
        """Publish a snapshot. Each text lists hostnames, with spaces between them."""
        snapshot = self._make_snapshot([self.replicas[name] for name in rotation.split()])
        ejected = tuple(self.replicas[name] for name in ejected.split())
        self.source.publish(replace(snapshot, ejected=ejected, stalled=tuple(stalled.split()), busy=busy))

    async def send(self, headers="", *, seconds=0, client=CLIENT):
        """Send a request that takes a replica `seconds`, and return a future of its `Reply`."""
        wire = self.rig.connect_client(client)
        reply = asyncio.get_running_loop().create_future()
        wire.on_write = lambda data: reply.done() or reply.set_result(Reply(data, round(now(), 6)))

        wire.send(f"GET /{seconds} HTTP/1.1\r\nHost: shop\r\n{headers}\r\n".encode())
        await self.rig.settle()
        return reply

    async def fetch(self, headers="", **options):
        return await (await self.send(headers, **options))

    async def _accept(self, pool, hostname):
        await asyncio.sleep(0)
        if self.faults.get(hostname) == "refuses":
            raise ConnectionRefusedError

        connection = self.rig.connection(pool)
        wire = self.rig.upstream_transports[-1]
        wire.on_write = partial(self._read, hostname, wire)
        return connection

    def _read(self, hostname, wire, request):
        self.received.append((hostname, request))
        seconds = float(request.split()[1][1:])
        asyncio.get_running_loop().call_later(seconds, self._respond, hostname, wire)

    def _respond(self, hostname, wire):
        status = self.faults.get(hostname, 200)
        if status == "closes":
            wire.disconnect()
        elif wire.open:
            headers = f"Replica: {hostname}\r\nSession: abc\r\nConnection: close\r\nContent-Length: 0\r\n"
            wire.send(f"HTTP/1.1 {status} X\r\n{headers}\r\n".encode())


@asynccontextmanager
async def scripted_service(rotation="S1", **options):
    """Run a service with three replicas. A request waits 2 s, or 5 s for a busy one, or 7 s for a wake-up."""
    options = {"queue_timeout": 2, "response_timeout": 5, "wake_timeout": 7, **options}
    async with proxy_rig(3, **options) as rig:
        service = ScriptedService(rig, options.get("max_concurrency", 0))
        service.publish(rotation)
        yield service

        await advance_time(0.001)
        while rig.in_flight:
            await advance_time(1)
        assert rig.service.dispatcher.metrics.waiting == 0


async def get_outcomes(*replies):
    """Wait for futures from `send`, and return the origin and the time of each response."""
    return [reply.outcome for reply in await asyncio.gather(*replies)]
