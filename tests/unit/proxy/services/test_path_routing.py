"""Routing of paths that servers interpret in different ways."""

import asyncio
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.config.settings import Settings
from loadbalancer.proxy.downstream.http1 import Http1DownstreamConnection
from loadbalancer.proxy.server import ProxyServer
from loadbalancer.proxy.services.accounting import RequestAccounting
from loadbalancer.proxy.services.router import Router, ServiceRoute
from loadbalancer.telemetry.metrics import ServiceMetrics
from tests.support.harness import WAIT_TIMEOUT
from tests.support.proxy.path_readers import ENCODED, READERS
from tests.support.proxy.rig import FakeTransport, proxy_rig
from tests.support.proxy.services import LOCKED, make_service


def make_table(options_by_path: dict[str, dict[str, Any]]) -> Router:
    return Router(
        (ServiceRoute(path=path), make_service(path, **one)) for path, one in options_by_path.items()
    )


def route(services: Router, target: bytes) -> str | None:
    service = services.find(b"host", target)
    return None if service is None else service.name


@pytest.mark.parametrize(
    ("target", "all_open", "root_locked", "api_locked"),
    [
        (b"/api/a%2Fb//c;d", "/api", "/api", "/api"),
        (b"/api/a/../b", "/api", "/api", "/api"),
        (b"/api/./a?b=/../..", "/api", "/api", "/api"),
        (b"/a%2Fb//c/../d", "/", "/", "/"),
        (b"/.well-known/api", "/", "/", "/"),
        (b"/api/caf%C3%A9%20x", "/api", "/api", "/api"),
        (b"/api%20", "/", None, None),
        (b"//api", "/", None, None),
        (b"/api;a/b", "/", None, None),
        (b"/api%2Fa", "/api", None, None),
        (b"/%61pi/a", "/api", None, None),
        (b"/api/../a", None, None, None),
        (b"/api/a%2Fb/%2e%2e/%2e%2e/c", None, None, None),
        (b"/a/../api", None, None, None),
    ],
)
async def test_spelling_is_rejected_only_where_it_matters(
    target: bytes, all_open: str | None, root_locked: str | None, api_locked: str | None
) -> None:
    assert route(make_table({"/": {}, "/api": {}}), target) == all_open
    assert route(make_table({"/": LOCKED, "/api": LOCKED}), target) == all_open
    assert route(make_table({"/": LOCKED, "/api": {}}), target) == root_locked
    assert route(make_table({"/": {}, "/api": LOCKED}), target) == api_locked


@pytest.mark.parametrize(
    "options", [{"rate_limit": "1/s"}, {"private": ["/api/a"]}, {"forward_auth": "http://auth/"}]
)
async def test_every_kind_of_access_control_counts(options: dict[str, Any]) -> None:
    assert route(make_table({"/": {}, "/api": options}), b"//api/a") is None


@pytest.mark.parametrize(
    ("target", "root_locked", "api_locked"),
    [
        (b"/API", "/", None),
        (b"/Api/a?b", "/", None),
        (b"/%41pi/a", "/", None),
        (b"/API/caf%C3%A9", "/", None),
        (b"/api/A/caf%C3%A9", "/api", "/api"),
        (b"/APIs", "/", "/"),
        (b"/About/API", "/", "/"),
    ],
)
async def test_case_matters_only_if_it_evades_an_access_control(
    target: bytes, root_locked: str, api_locked: str | None
) -> None:
    assert route(make_table({"/": {}, "/api": {}}), target) == root_locked
    assert route(make_table({"/": LOCKED, "/api": LOCKED}), target) == root_locked
    assert route(make_table({"/": LOCKED, "/api": {}}), target) == root_locked
    assert route(make_table({"/": {}, "/api": LOCKED}), target) == api_locked


@pytest.mark.parametrize(
    ("options_by_path", "target", "expected"),
    [
        ({"/a": {}, "/a/b": LOCKED}, b"/a/B", None),
        ({"/": {}, "/Admin": LOCKED}, b"/admin", None),
        ({"/A": {}, "/a": LOCKED}, b"/A/b%20c", "/A"),
        ({"/": {}, "/a": {"private": ["/a/b"]}}, b"/A/b", None),
        ({"/": {}, "/a": {"private": ["/a/b"]}}, b"/A/c", "/"),
    ],
)
async def test_case_in_nested_similar_and_private_prefixes(
    options_by_path: dict[str, dict[str, Any]], target: bytes, expected: str | None
) -> None:
    assert route(make_table(options_by_path), target) == expected


PATHS = {"/": {}, "/a": LOCKED, "/a/b": {"allow": ["198.51.100.0/24"]}}
STARTS = st.sampled_from(["/", "/a/", "/a/b/", "/a/b/x/"])
PIECES = st.sampled_from([*"/abx.;\\", "//", "..", "/../", "/x/", "%C3%A9", *ENCODED])


async def test_every_server_interprets_an_accepted_path_as_that_of_its_service() -> None:
    services = make_table(PATHS)

    @given(STARTS, st.lists(PIECES, max_size=7))
    def check(start: str, pieces: list[str]) -> None:
        path = (start + "".join(pieces)).encode()
        if (selected := route(services, path)) is not None:
            for interpreted in {reader(path).decode("latin-1") + "/" for reader in READERS}:
                covering = [one for one in PATHS if interpreted.startswith(one.rstrip("/") + "/")]
                assert covering[-1] == selected, interpreted

    check()


@pytest.mark.parametrize(("target", "status"), [(b"/api/../a", b"400"), (b"/a/../b", b"404")])
async def test_dot_segments_cannot_leave_the_only_exposed_path(target: bytes, status: bytes) -> None:
    settings = Settings.model_validate({})
    async with ProxyServer(
        make_table({"/api": {}}), settings, RequestAccounting(ServiceMetrics()), "/nowhere"
    ) as lane:
        client, responded = FakeTransport(), asyncio.Event()
        client.on_write = lambda _: responded.set()
        client.connect(Http1DownstreamConnection(lane))
        client.send(b"GET %b HTTP/1.1\r\nHost: a\r\n\r\n" % target)
        await asyncio.wait_for(responded.wait(), WAIT_TIMEOUT)
        assert client.written.split(b" ")[1] == status


@pytest.mark.parametrize(("target", "status"), [(b"//api", b"400"), (b"/api", b"503"), (b"/inner", b"404")])
async def test_waiting_request_is_checked_against_new_services(target: bytes, status: bytes) -> None:
    async with proxy_rig() as made:
        client = made.connect_client()
        client.send(b"POST %b HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\n" % target)
        root = make_service(made.service.name, private=["/inner"])
        made.server.router = Router(
            [(ServiceRoute(), root), (ServiceRoute(path="/api"), make_service("api", **LOCKED))]
        )
        client.send(b"x")
        await made.settle()
        assert (client.written[9:12], made.upstream_transports) == (status, [])
