"""Seeded traffic of every kind on healthy replicas, while the fleet changes.

The real proxy and fleet run in virtual time, on the engine of `analysis.product_simulation`. A replica works
on one page at a time, and holds any number of open requests for free. The pages need half of the capacity of
three replicas, which is more than one replica has.
"""

import asyncio
import random
import re
from collections import Counter, defaultdict
from contextlib import suppress

from loadbalancer.fleet.health.probe import HeartbeatNotReady
from loadbalancer.platform.deploy.request import DeploymentRequest
from loadbalancer.routing.policies import MIN_CLIENT_KEY_BOUND
from tests.support.fleet.fakes import FakeBackend, advance_time, now
from tests.support.fleet.site import running_site
from tests.support.proxy.skew import response

PAGE_SECONDS, SLOW_SECONDS, PATIENCE_SECONDS = 0.2, 2, 4
PAGE_RATE = 7.5
STEP_SECONDS = 12

RECOGNITION_SECONDS = 8
"""How long a new open request may pass for load."""

UPGRADE = "Connection: upgrade\r\nUpgrade: websocket\r\n"
OPEN_HEADS = {
    "/socket": f"HTTP/1.1 101 X\r\n{UPGRADE}\r\n",
    "/events": "HTTP/1.1 200 X\r\nContent-Type: text/event-stream\r\n\r\n",
    "/download": "HTTP/1.1 200 X\r\nContent-Length: 1000000\r\n\r\nx",
    "/poll": "",
}
ERRORS = {"/broken": 500, "/limited": 429}


class MixedTraffic:
    """One run. `violations` lists what visitors have suffered."""

    def __init__(self, site, backend, seed):
        self.site, self.backend, self.seed = site, backend, seed
        self.violations = []
        self.served = Counter()

        self._rng = random.Random(seed)
        self._free_at = defaultdict(float)
        self._load_ends = defaultdict(list)
        self._wires = defaultdict(list)
        self._pages_began_at = 0
        site.respond = self._respond

    async def run(self):
        rng = self._rng
        kinds = rng.sample(sorted(OPEN_HEADS), rng.choice([1, 1, 4]))
        steps = rng.sample([self._add, self._kill, self._deploy, self._add_and_remove, self._stall], 3)
        clients = [self._hold_open(rng.choice(kinds), rng.random()) for _ in range(rng.choice([30, 90]))]
        clients += [self._cause_errors(path) for path in ERRORS if rng.random() < 0.5]
        tasks = [asyncio.create_task(client) for client in clients]

        # In some runs, the fleet changes before any page has followed the open requests.
        await advance_time(2)
        if rng.random() < 0.3:
            await self._add()

        self._pages_began_at = now()
        pages = asyncio.create_task(self._send_pages(STEP_SECONDS * len(steps) + 4, rng.choice([0, 0.3])))
        await advance_time(4)
        for step in steps:
            await asyncio.gather(step(), advance_time(STEP_SECONDS))
        await pages

        for task in tasks:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    # Replicas

    def _respond(self, upstream, wire, request):
        if not request.startswith(b"GET "):
            return

        def reply(seconds, data):
            asyncio.get_running_loop().call_later(seconds, lambda: wire.open and wire.send(data))

        path, _, query = request.split()[1].decode().partition("?")
        self._wires[upstream].append(wire)
        if path in OPEN_HEADS:
            self._load_ends[upstream].append(now() + RECOGNITION_SECONDS)
            if path == "/poll":
                reply(float(query), response(200, b"news"))
            else:
                reply(0.01, OPEN_HEADS[path].encode())
            return

        seconds = SLOW_SECONDS if path == "/slow" else 0.001
        if path == "/page":
            self._free_at[upstream] = max(now(), self._free_at[upstream]) + PAGE_SECONDS
            seconds = self._free_at[upstream] - now()

        self._load_ends[upstream].append(now() + seconds)
        reply(seconds, response(ERRORS.get(path, 200), upstream.hostname.encode()))

    # Clients

    async def _hold_open(self, path, delay):
        rng = random.Random(delay)
        await advance_time(delay)
        for _ in range(100):
            client = self.site.rig.connect_client()
            header = UPGRADE if path == "/socket" else ""
            client.send(f"GET {path}?{rng.uniform(5, 50)} HTTP/1.1\r\nHost: shop\r\n{header}\r\n".encode())
            try:
                while client.open and not (path == "/poll" and client.written):
                    await advance_time(0.5)
            finally:
                client.disconnect(ConnectionResetError())

    async def _cause_errors(self, path):
        for _ in range(100):
            await advance_time(1)
            await self.site.request(f"GET {path}", f"X-Request-Id: {path}\r\n")

    async def _send_pages(self, seconds, key_share):
        rng = random.Random(f"pages {self.seed}")
        async with asyncio.TaskGroup() as group:
            for _ in range(int(seconds * PAGE_RATE)):
                key = f"{rng.getrandbits(rng.choice([8, 128])):x}" if rng.random() < key_share else ""
                group.create_task(self._send_page("/slow" if rng.random() < 0.05 else "/page", key))
                await advance_time(rng.expovariate(PAGE_RATE))

    async def _send_page(self, path, key):
        snapshot = self.site.fleet.snapshot
        owner = self._find_free_owner(key)
        reply = await self.site.request(f"GET {path}", key and f"X-Request-Id: {key}\r\n", PATIENCE_SECONDS)

        if not reply.startswith(b"HTTP/1.1 200"):
            self.violations.append(f"{now():.1f} s: {path} got {reply[:12]}")
            return

        self.served[get_replica(reply)] += 1
        if owner and owner != get_replica(reply) and snapshot is self.site.fleet.snapshot:
            self.violations.append(f"{now():.1f} s: {key} left {owner}")

    def _find_free_owner(self, key):
        """Return the hostname of a key's owner if the replicas' own records put it below the load bound."""
        snapshot = self.site.fleet.snapshot
        if not key or snapshot.ring is None or now() < self._pages_began_at + RECOGNITION_SECONDS:
            return None

        owner = next(each for each in snapshot.upstreams if each.number == snapshot.ring.owner(key))
        load = sum(end >= now() for end in self._load_ends[owner])
        return owner.hostname if load < MIN_CLIENT_KEY_BOUND else None

    # Changes

    async def _add(self):
        await self.site.fleet.add(1)

    async def _add_and_remove(self):
        await self._add()
        await self.site.fleet.remove(1, [self.site.fleet.snapshot.upstreams[0].hostname])

    async def _kill(self):
        victim = self._rng.choice(self.site.fleet.snapshot.upstreams)
        self.backend.crash(victim.hostname)
        await advance_time(0.01)
        for wire in self._wires[victim]:
            if wire.open:
                wire.disconnect()

    async def _deploy(self):
        await self.site.service.deployer.deploy(DeploymentRequest(env={"RELEASE": "2"}, bake=1))

    async def _stall(self):
        """Make a sticky client's replica unready, and ready again during a request on its substitute."""
        first = await self.site.request("GET /page")
        cookie = "Cookie: {}\r\n".format(re.search(r"seat=\w+", first.decode())[0])

        self.backend.engine.reports[self.backend.container(get_replica(first)).id] = HeartbeatNotReady("503")
        await advance_time(1.5)
        self.backend.engine.reports.clear()

        during = await self.site.request("GET /slow", cookie)
        after = await self.site.request("GET /page", cookie)
        if b"set-cookie" in during or get_replica(after) != get_replica(first):
            self.violations.append(f"{now():.1f} s: a sticky client lost {get_replica(first)}")


def get_replica(reply):
    return reply.rpartition(b"\n")[2].decode()


async def run_mixed_traffic(policy, seed):
    backend = FakeBackend()
    async with running_site(None, policy, backend, {"sticky": "seat"}, drain=3) as site:
        traffic = MixedTraffic(site, backend, seed)
        await traffic.run()
        return traffic
