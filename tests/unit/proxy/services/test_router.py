"""The router: which service handles a request."""

import asyncio

import pytest

from loadbalancer.config.settings import Settings
from loadbalancer.proxy.dispatch.dispatcher import Dispatcher
from loadbalancer.proxy.downstream.http1 import Http1DownstreamConnection
from loadbalancer.proxy.message.strip_prefix import StripPrefix
from loadbalancer.proxy.server import ProxyServer
from loadbalancer.proxy.services.accounting import RequestAccounting
from loadbalancer.proxy.services.router import ProxiedService, Router, ServiceRoute
from loadbalancer.snapshot_publisher import SnapshotPublisher
from loadbalancer.telemetry.metrics import ServiceMetrics
from tests.support.fleet.fakes import make_snapshot
from tests.support.harness import WAIT_TIMEOUT
from tests.support.proxy.rig import FakeTransport

SETTINGS = Settings.model_validate({"queue_timeout": 0})


def make_service(name: str) -> ProxiedService:
    """Make a service without replicas."""
    source = SnapshotPublisher(make_snapshot([]), lambda: False)
    return ProxiedService.from_settings(
        Dispatcher.from_settings(source, SETTINGS, ServiceMetrics()),
        SETTINGS,
        RequestAccounting(ServiceMetrics()),
        name,
    )


async def test_most_specific_route_wins() -> None:
    shop, api, wild, rest = (make_service(name) for name in ("shop", "api", "wild", "rest"))
    services = Router(
        [
            (ServiceRoute("shop.example.com"), shop),
            (ServiceRoute("shop.example.com", "/api"), api),
            (ServiceRoute("*.example.com", "/"), wild),
            (ServiceRoute("", "/rest/"), rest),
        ]
    )
    assert services.only_service is None
    assert set(services.services) == {shop, api, wild, rest}
    for host, target, found in [
        (b"shop.example.com", b"/", shop),
        (b"SHOP.example.com:5000", b"/apis?x=/api", shop),
        (b"shop.example.com", b"/api", api),
        (b"shop.example.com", b"/%61pi/users?x", api),
        (b"a.example.com", b"/api", wild),
        (b"a.b.example.com", b"/api", None),
        (b"example.com", b"/", None),
        (b"example.com", b"/rest?a", rest),
        (b"[::1]:5000", b"/rest/a", rest),
        (b"shop.example.com", b"*", shop),
    ]:
        assert services.find(host, target) is found, (host, target)


async def test_single_catch_all_service_skips_lookup() -> None:
    dispatcher = Dispatcher.from_settings(
        SnapshotPublisher(make_snapshot([]), bool), SETTINGS, ServiceMetrics()
    )
    services = Router.from_settings(dispatcher, SETTINGS, RequestAccounting(ServiceMetrics()))
    assert services.only_service is services.find(b"any", b"/path")
    assert services.only_service is not None
    assert services.only_service.name == "default"
    assert Router([(ServiceRoute(path="/a"), services.only_service)]).find(b"any", b"/b") is None


async def test_rejects_duplicate_route() -> None:
    with pytest.raises(ValueError, match=r"EXAMPLE\.com/"):
        Router(
            [
                (ServiceRoute("example.com", "/"), make_service("a")),
                (ServiceRoute("EXAMPLE.com"), make_service("b")),
            ]
        )


@pytest.mark.parametrize("version", [b"1.1", b"1.0"])
async def test_unmatched_request_gets_404(version: bytes) -> None:
    services = Router([(ServiceRoute("known.example.com"), make_service("known"))])
    async with ProxyServer(services, SETTINGS, RequestAccounting(ServiceMetrics()), "/nowhere") as lane:
        for host, status in [(b"other.example.com", b"404"), (b"known.example.com", b"503")]:
            client, answered = FakeTransport(), asyncio.Event()
            client.on_write = lambda data, answered=answered: answered.set()
            client.connect(Http1DownstreamConnection(lane))
            client.send(b"GET /path HTTP/%b\r\nHost: %b\r\n\r\n" % (version, host))
            async with asyncio.timeout(WAIT_TIMEOUT):
                await answered.wait()
            assert client.written.split(b" ")[1] == status


@pytest.mark.parametrize(
    ("target", "asked"),
    [
        (b"/api", b"/"),
        (b"/api/", b"/"),
        (b"/api?q=/api", b"/?q=/api"),
        (b"/api/v1/users?x=1", b"/v1/users?x=1"),
        (b"/%61pi//v1", b"//v1"),
    ],
)
def test_strips_path_prefix(target: bytes, asked: bytes) -> None:
    prefix = StripPrefix("/api/")
    assert prefix.strip(target) == asked
    head = b"GET %b HTTP/1.1\r\nHost: a\r\nX-Forwarded-Prefix: /mine\r\nA: b\r\n\r\n"
    told = b"GET %b HTTP/1.1\r\nx-forwarded-prefix: /api\r\nHost: a\r\nA: b\r\n\r\n"
    assert prefix.rewrite_head(head % target, forwarded=True) == told % asked
