"""The headers that the dispatcher adds to responses, and the one by which it recognizes a loop."""

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.settings import Settings
from loadbalancer.net.loop_detection import MAX_PASSES, get_loop_marker
from loadbalancer.proxy.dispatch.dispatcher import Dispatcher
from loadbalancer.proxy.dispatch.retry import RetryBudget
from loadbalancer.proxy.dispatch.retry_state import RetryState
from loadbalancer.routing.origin import Origin
from loadbalancer.routing.upstream import Upstream
from loadbalancer.snapshot_publisher import SnapshotPublisher
from loadbalancer.telemetry.metrics import ServiceMetrics
from tests.support.fleet.fakes import make_snapshot, now
from tests.support.proxy.scripted_service import scripted_service

HEAD = b"HTTP/1.1 200 OK\r\n"
HSTS = b"strict-transport-security: max-age=60\r\n"
OWN_HSTS = b"Strict-Transport-Security: max-age=1\r\n"
ALT_SVC = b'alt-svc: h3=":8443"; ma=86400\r\n'


@pytest.mark.parametrize(
    ("scheme", "own", "added"),
    [("https", b"", HSTS + ALT_SVC), ("https", OWN_HSTS, ALT_SVC), ("http", b"", b"")],
)
async def test_https_response_gets_the_headers_that_it_lacks(scheme, own, added):
    upstream = Upstream("S1", 1, "fake", 1)
    source = SnapshotPublisher(make_snapshot([upstream]), lambda: True)
    dispatcher = Dispatcher(source, RetryBudget(now), 2.0, 10, hsts=60, http3_port=8443)

    assert dispatcher.adds_response_headers
    assert (
        dispatcher.add_response_headers(RetryState("key"), upstream, scheme, HEAD + own) == HEAD + own + added
    )


@pytest.mark.parametrize(
    ("options", "added"),
    [
        ({"http3": True, "port": 8443}, ALT_SVC),
        ({"http3": True, "port": 443, "http3_port": 8443}, ALT_SVC),
        ({"port": 8443}, b""),
    ],
)
async def test_advertises_the_public_port_of_http3(options, added):
    upstream = Upstream("S1", 1, "fake", 1)
    source = SnapshotPublisher(make_snapshot([upstream]), lambda: True)
    dispatcher = Dispatcher.from_settings(source, Settings().model_copy(update=options), ServiceMetrics())

    assert dispatcher.add_response_headers(RetryState("key"), upstream, "https", HEAD) == HEAD + added


@pytest.mark.virtual_time
async def test_request_that_keeps_returning_from_an_external_server_is_rejected():
    async with scripted_service() as service:
        service.replicas["S2"].origin = Origin("http://shop.example", "shop.example", 80, "shop.example")
        service.publish("S2")
        line = f"CDN-Loop: {get_loop_marker('http://shop.example').decode()}\r\n"

        assert (await service.fetch(line)).origin == "S2"
        assert (await service.fetch(line * (MAX_PASSES - 1))).origin == "S2"
        assert (await service.fetch(line * MAX_PASSES)).origin == ErrorCode.UPSTREAM_LOOP
