"""An in-memory proxy: real protocol objects on fake transports.

A `FakeTransport` carries one connection and records the data that the proxy writes. Like a real transport, it
delivers no data while reading is paused or after it has closed.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import repeat
from typing import Any

from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.settings import Settings
from loadbalancer.proxy.dispatch.dispatcher import Dispatcher
from loadbalancer.proxy.downstream.asgi.connection import HypercornConnection
from loadbalancer.proxy.downstream.http1 import Http1DownstreamConnection
from loadbalancer.proxy.message.limits import ProxyLimits
from loadbalancer.proxy.message.peer import DownstreamPeer
from loadbalancer.proxy.message.request import ProxyRequest, RequestReader
from loadbalancer.proxy.message.request_ids import RequestIdGenerator
from loadbalancer.proxy.message.strip_prefix import StripPrefix
from loadbalancer.proxy.message.trusted_proxies import TrustedProxies
from loadbalancer.proxy.server import ProxyServer
from loadbalancer.proxy.services.accounting import RequestAccounting
from loadbalancer.proxy.services.router import ProxiedService, Router, ServiceRoute
from loadbalancer.proxy.upstream.http1 import Http1UpstreamConnection
from loadbalancer.proxy.upstream.http1_pool import Http1Pool
from loadbalancer.proxy.upstream.http2 import Http2UpstreamConnection
from loadbalancer.proxy.upstream.http2_pool import Http2Pool
from loadbalancer.routing.server_kind import ServerKind
from loadbalancer.routing.upstream import Upstream
from loadbalancer.snapshot_publisher import SnapshotPublisher
from loadbalancer.telemetry.metrics import ServiceMetrics
from tests.support.fleet.fakes import make_snapshot

CLIENT = "192.0.2.1"
LIMITS = ProxyLimits.from_settings(Settings.model_validate({}))
TRACE = b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
IDS = RequestIdGenerator(random.Random(1))
IDS.generated = repeat(("made-up-id", b"x-request-id: made-up-id\r\ntraceparent: %b\r\n\r\n" % TRACE))


def make_peer(*trusted: str) -> DownstreamPeer:
    """Return a downstream peer, which is trusted if `trusted` contains its address."""
    return DownstreamPeer(CLIENT, "http", lambda: b"192.0.2.9:5000", TrustedProxies(trusted))


def parse_request(
    head: bytes, peer: DownstreamPeer | None = None, limits: ProxyLimits = LIMITS
) -> ProxyRequest:
    """Parse a complete request head."""
    return RequestReader(peer or make_peer(), limits, IDS).read(head)


class FakeTransport:
    """An in-memory transport, with methods that let a test act as the remote peer."""

    def __init__(self) -> None:
        self.protocol: Any
        self.written = b""
        self.closed = False
        """Whether the proxy has closed it."""
        self.half_closed = False
        """Whether the proxy has ended its side of the connection."""
        self.paused = False
        self.lost = False
        self.on_write: Callable[[bytes], None] | None = None
        self.on_lost: Callable[[], None] | None = None

    def connect(self, protocol: Any) -> None:
        """Connect a protocol of the proxy to this transport."""
        self.protocol = protocol
        protocol.connection_made(self)

    # The asyncio.Transport interface, called by the proxy

    def set_protocol(self, protocol: asyncio.Protocol) -> None:
        self.protocol = protocol

    def write(self, data: bytes) -> None:
        assert not self.half_closed, "written after the end"
        if not self.closed and data:
            self.written += data
            if self.on_write is not None:
                self.on_write(data)

    def close(self) -> None:
        if not self.closed:
            self.closed = True
            asyncio.get_running_loop().call_soon(self.disconnect)

    abort = close

    def write_eof(self) -> None:
        self.half_closed = True

    def can_write_eof(self) -> bool:
        return True

    def is_closing(self) -> bool:
        return self.closed

    def pause_reading(self) -> None:
        assert not self.paused
        self.paused = True

    def resume_reading(self) -> None:
        assert self.paused
        self.paused = False

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return {"peername": (CLIENT, 1), "sockname": ("192.0.2.9", 5000)}.get(name, default)

    # The remote peer, driven by the test

    @property
    def open(self) -> bool:
        """Whether the proxy can receive data now."""
        return not (self.closed or self.lost or self.paused)

    def send(self, data: bytes) -> None:
        """Send data to the proxy."""
        assert self.open
        self.protocol.data_received(data)

    def send_eof(self) -> None:
        """Half-close the connection towards the proxy."""
        if not self.closed and not self.lost and not self.protocol.eof_received():
            self.close()

    def disconnect(self, error: Exception | None = None) -> None:
        if not self.lost:
            self.lost = self.closed = True
            self.protocol.connection_lost(error)
            if self.on_lost is not None:
                self.on_lost()


class ProxyRig:
    """A proxy server whose client and upstream connections use fake transports."""

    def __init__(self, lane: ProxyServer, upstreams: Sequence[Upstream], source: SnapshotPublisher) -> None:
        self.server = lane
        (self.service,) = lane.router.services
        self.upstreams = upstreams
        self.source = source
        self.upstream_transports: list[FakeTransport] = []
        """The transports to replicas, in the order in which they were opened."""
        self.on_open: Callable[[FakeTransport], None] | None = None
        self.refuses_connections = False
        """Whether replicas refuse new connections."""
        self.asgi = False
        """Whether Hypercorn serves the clients."""
        for upstream in (one for one in upstreams if not one.http2):
            pool = lane.get_http1_pool(self.service, upstream)
            pool.open = self._opener(partial(self.connection, pool))  # type: ignore[method-assign]
        lane.admin_pool.open = self._refuse  # type: ignore[method-assign]

    @staticmethod
    async def _refuse() -> Http1UpstreamConnection:
        raise ConnectionRefusedError("nobody listens")

    def _opener(self, make: Callable[[], Any]) -> Callable[[], Any]:
        async def connect() -> Any:
            await asyncio.sleep(0)
            return await self._refuse() if self.refuses_connections else make()

        return connect

    def connection(self, pool: Http1Pool) -> Http1UpstreamConnection:
        """Make a new connection to a replica."""
        connection = Http1UpstreamConnection(pool, pool.batch)
        self._open(connection)
        return connection

    def use_fake_http2_transports(self) -> None:
        """Use fake transports for HTTP/2 upstream connections too. By default they use real sockets."""
        for upstream in self.upstreams:
            pool = self.server.get_pool(self.service, upstream)
            assert isinstance(pool, Http2Pool)
            pool.open = self._opener(partial(self.http2_connection, pool))  # type: ignore[method-assign]

    def http2_connection(self, pool: Http2Pool) -> Http2UpstreamConnection:
        connection = Http2UpstreamConnection(pool, pool.grpc_counts, pool.batch)
        self._open(connection)
        return connection

    def _open(self, connection: Any) -> None:
        wire = FakeTransport()
        wire.connect(connection)
        self.upstream_transports.append(wire)
        if self.on_open is not None:
            self.on_open(wire)

    def add_idle_connection(self) -> FakeTransport:
        """Put an idle connection into the pool of the first replica."""
        pool = self.server.get_http1_pool(self.service, self.upstreams[0])
        pool.release(self.connection(pool))
        return self.upstream_transports[-1]

    def connect_client(self, source: str = "") -> FakeTransport:
        """Connect a client, and return its transport. `source` is its address in a PROXY header."""
        wire = FakeTransport()
        wire.connect((HypercornConnection if self.asgi else Http1DownstreamConnection)(self.server, source))
        return wire

    def add_in_flight(self, others: int) -> None:
        """Add to the count of in-flight requests, because only a busy proxy batches its I/O."""
        self.server.batch.in_flight += others

    @property
    def in_flight(self) -> int:
        return self.server.accounting.metrics.in_flight

    async def settle(self) -> None:
        """Let the event loop run all work that is due, and the work that follows from it."""
        for _ in range(12):
            await asyncio.sleep(0)


@asynccontextmanager
async def unchecked_proxy_rig(
    replicas: int = 1,
    address: ServiceRoute | None = None,
    strip_path: bool = False,
    server_kind: ServerKind = ServerKind.KEEP_ALIVE,
    **options: Any,
) -> AsyncIterator[ProxyRig]:
    """Run a proxy.

    Args:
        replicas: The number of replicas in rotation.
        address: The service's route, or None to match every request.
        strip_path: Whether the route's path prefix is removed before forwarding.
        server_kind: What the probe of the control plane has found out about the replicas.
        options: Load balancer options that override the defaults.
    """
    settings = Settings.model_validate({"eject_after": 0, "queue_timeout": 0, **options})
    http2 = settings.upstream_protocol == "h2c"
    upstreams = [Upstream(f"S{n}", n, "127.0.0.1", n, http2=http2) for n in range(1, replicas + 1)]
    for upstream in upstreams:
        upstream.record_server_kind(server_kind)
    source = SnapshotPublisher(make_snapshot(upstreams), lambda: bool(replicas))
    accounting = RequestAccounting(ServiceMetrics())
    address, dispatcher = (
        address or ServiceRoute(),
        Dispatcher.from_settings(source, settings, accounting.metrics),
    )
    service = ProxiedService.from_settings(
        dispatcher, settings, accounting, strip_prefix=StripPrefix(address.path) if strip_path else None
    )
    async with ProxyServer(
        Router([(address, service)]),
        settings,
        accounting,
        "/nowhere",
        rng=random.Random(1),
    ) as lane:
        made = ProxyRig(lane, upstreams, source)
        made.asgi = settings.lane == "asgi"
        yield made
        await made.settle()


@asynccontextmanager
async def proxy_rig(replicas: int = 1, **options: Any) -> AsyncIterator[ProxyRig]:
    """Run `unchecked_proxy_rig`, then check that no request is in flight and no internal error was logged."""
    with capture_logs() as records:
        async with unchecked_proxy_rig(replicas, **options) as made:
            yield made
        await asyncio.sleep(0)
    assert not [record for record in records if record.get("code") == LogCode.INTERNAL_ERROR]
    assert [upstream.in_flight for upstream in made.upstreams] == [0] * replicas
    assert made.in_flight == 0
