"""The load balancer under test: the real proxy and fleet, in virtual time."""

import itertools
import math
import re
from collections import defaultdict
from contextlib import asynccontextmanager
from functools import partial

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.health.probe.prober import HeartbeatMiss, HeartbeatNotReady
from loadbalancer.platform.deploy.request import DeploymentRequest
from loadbalancer.routing.policies import MIN_CLIENT_KEY_BOUND
from loadbalancer.routing.server_kind import ServerKind
from tests.support.fleet.fakes import FakeBackend, advance_time, now
from tests.support.fleet.site import running_site
from tests.support.grid.cells import HARMLESS_FAULTS
from tests.support.grid.replicas import RECOGNITION_SECONDS, call_later
from tests.support.grid.visitors import Call, Request
from tests.support.grid.wires import GrpcConnection, Http1Reply

TUNABLE_OPTIONS = ("eject-after", "eject-time", "hedge-after", "max-concurrency", "queue-timeout", "retry-on")
"""The options that reach the proxy or the fleet here. Any other might silently have no effect."""

HEARTBEAT_TIMEOUT_SECONDS = 1.001
"""A real timeout fires a little late. The next heartbeat then misses its slot, which leaves a gap."""


class Product:
    """`violations` lists the promises that the load balancer has broken, apart from lost requests."""

    def __init__(self, cell, seed, site, backend, replicas):
        self.violations = []
        self.serving_replicas = set()
        self._cell, self._site, self._backend, self._replicas = cell, site, backend, replicas
        self._rng = cell.make_rng("product", seed)
        self._models = {}
        self._wires = defaultdict(set)
        self._grpc_connections = {}
        self._pages_began_at = math.inf
        self._request_numbers = itertools.count()
        site.respond = self._receive

        if cell.has_slow_reads:
            backend.engine.probe = self._probe_in_turn

    # The side of the replicas

    def _receive(self, upstream, wire, data):
        self._wires[upstream].add(wire)
        handle = partial(self._handle, upstream)

        if upstream.http2:
            if wire not in self._grpc_connections:
                self._grpc_connections[wire] = GrpcConnection(wire, handle)
            self._grpc_connections[wire].receive(data)
        elif data.startswith((b"GET /", b"POST /")):
            handle(data.split()[1], Http1Reply(wire, upstream.hostname))

    def _handle(self, upstream, target, reply):
        path, seconds, number = re.split("[?&]", target.decode())
        self._get_model(upstream).handle(path, float(seconds), int(number), reply)
        if self._cell.has_slow_reads:
            upstream.record_server_kind(ServerKind.WSGI)

        # A blocked event loop responds to no heartbeat either.
        if path == "/blocking":
            engine = self._backend.engine
            container = engine.find_by_port(upstream.port)
            engine.hung.add(container.id)
            call_later(float(seconds), engine.hung.discard, container.id)

    async def _probe_in_turn(self, _host, port):
        """Send a heartbeat to a server with one thread, where it waits behind the requests."""
        if any(upstream.port == port and model.is_blocked for upstream, model in self._models.items()):
            await advance_time(HEARTBEAT_TIMEOUT_SECONDS)
            return HeartbeatMiss("timed out", timed_out=True)
        return None

    def _get_model(self, upstream):
        """Return the model of an instance. A temporary replacement has an event loop of its own."""
        if upstream not in self._models:
            model = self._replicas[upstream.number]
            self._models[upstream] = model.make_sibling() if model.is_blocked else model
        return self._models[upstream]

    # The side of the clients

    def start(self, request):
        call, client = Call(), self._site.rig.connect_client()
        call.close = partial(client.disconnect, ConnectionResetError())
        client.on_write = partial(self._read_response, call)
        client.on_lost = partial(_end_call, call)

        if request.path == "/page":
            self._pages_began_at = min(self._pages_began_at, now())
            self._expect_owner(request.key, call)

        client.send(self._format_request(request))
        return call

    def _format_request(self, request):
        is_grpc = self._cell.traffic == "tokens-grpc"
        method = "POST" if is_grpc else request.method
        target = f"{request.path}?{request.seconds:.3f}&{next(self._request_numbers)}"
        lines = [f"{method} {target} HTTP/1.1", "Host: shop"]

        if request.key:
            lines.append(f"X-Request-Id: {request.key}")
        if request.cookie:
            lines.append(f"Cookie: seat={request.cookie}; user={request.user}")
        if method == "POST":
            lines.append("Content-Length: 0")
        if is_grpc:
            lines += ["Content-Type: application/grpc", "TE: trailers"]
        if request.path == "/socket":
            lines += ["Connection: upgrade", "Upgrade: websocket"]
        return "\r\n".join([*lines, "", ""]).encode()

    def _read_response(self, call, data):
        if not call.status:
            call.status = int(data[9:12])
            if cookie := re.search(rb"seat=(\w*)", data):
                call.cookie = cookie[1].decode()
            if replica := re.search(rb"(?i)x-replica: (\S+)", data):
                self._record_replica(call, replica[1].decode())

        if ErrorCode.ROUTING_FILE_FAILED.encode() in data:
            self.violations.append(
                f"at {now():.1f} s, the policy file failed; `loadbalancer serve` shows why"
            )
        if re.search(rb"grpc-status: [1-9]", data):
            call.status = 500

        call.has_data |= b"token" in data
        is_complete = data.endswith((b"\r\n\r\nok", b"\r\n0\r\n\r\n")) or data == b"0\r\n\r\n"
        call.is_over |= is_complete or b"grpc-status" in data or call.status >= 400
        call.changed.set()

    # A key stays with its owner

    def _expect_owner(self, key, call):
        """Note the key's owner, if the replica's own records put it below the load bound."""
        snapshot = self._site.pool.snapshot
        has_settled = now() >= self._pages_began_at + RECOGNITION_SECONDS
        if not key or snapshot.ring is None or not has_settled or self._cell.fault not in HARMLESS_FAULTS:
            return

        owner = next(each for each in snapshot.upstreams if each.number == snapshot.ring.owner(key))
        if self._replicas[owner.number].count_possible_load() < MIN_CLIENT_KEY_BOUND:
            call.expectation = key, owner.hostname, snapshot

    def _record_replica(self, call, hostname):
        call.replica = hostname
        self.serving_replicas.add(hostname)

        if call.expectation is not None:
            key, owner, snapshot = call.expectation
            if hostname != owner and snapshot is self._site.pool.snapshot:
                self.violations.append(f"at {now():.1f} s, the key {key} left {owner}")

    # Changes of the fleet

    async def change(self, name):
        pool = self._site.pool
        match name:
            case "add":
                await pool.add(1)
            case "add-and-remove":
                await pool.add(1)
                await pool.remove(1, [pool.snapshot.upstreams[0].hostname])
            case "deploy":
                await self._site.service.deployer.deploy(DeploymentRequest(env={"RELEASE": "2"}, bake=1))
            case "kill":
                await self._kill(self._rng.choice(pool.snapshot.upstreams))
            case "stall":
                await self._stall()

    async def _kill(self, victim):
        self._backend.crash(victim.hostname)
        await advance_time(0.01)

        for wire in self._site.rig.upstream_transports[:]:
            if wire in self._wires[victim] and wire.open:
                wire.disconnect()

    async def _stall(self):
        """Make a sticky client's replica unready, and ready again during a request on its substitute."""
        first = await self._fetch("/page", 0.2, None)
        reports = self._backend.engine.reports
        reports[self._backend.container(first.replica).id] = HeartbeatNotReady("503")
        await advance_time(1.5)
        reports.clear()

        during = await self._fetch("/slow", 2, first.cookie)
        after = await self._fetch("/page", 0.2, first.cookie)
        if during.cookie is not None or after.replica != first.replica:
            self.violations.append(f"at {now():.1f} s, a sticky client lost {first.replica}")

    async def _fetch(self, path, seconds, cookie):
        call = self.start(Request("GET", path, seconds, cookie=cookie))
        await call.wait(90)
        call.close()
        return call


def _end_call(call):
    """End a call whose connection is gone. A response that has broken off is no success."""
    if not call.is_over and not call.has_data and call.status == 200:
        call.status = 502

    call.is_over = True
    call.changed.set()


@asynccontextmanager
async def running_product(cell, seed, policy, replicas, settings):
    """Run the load balancer of a cell. `settings` has values for some of `TUNABLE_OPTIONS`."""
    proxy = {name.replace("-", "_"): value for name, value in settings.items()}
    if cell.keys == "sticky" or cell.pool == "three+changes":
        proxy["sticky"] = "seat"

    options = {"replicas": cell.replicas, "drain": 3}
    if "eject_time" in proxy:
        options["eject"] = proxy.pop("eject_time")
    if "eject_after" in proxy:
        options["eject_after"] = proxy.pop("eject_after")
    if cell.backup:
        options["weights"] = {f"Server-{cell.backup}": 0}
    if cell.traffic == "tokens-grpc":
        options["spec"] = ServiceSpec(upstream_protocol="h2c")

    backend = FakeBackend()
    async with running_site(None, policy, backend, proxy, **options) as site:
        yield Product(cell, seed, site, backend, replicas)
