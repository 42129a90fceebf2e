"""`SCRIPT_NAME` passes from a trusted proxy, and cannot lead past an access control."""

from typing import Any

import pytest

from loadbalancer.proxy.services.router import Router, ServiceRoute
from tests.support.proxy.exchange import exchange
from tests.support.proxy.rig import CLIENT, proxy_rig
from tests.support.proxy.services import LOCKED, make_service


@pytest.mark.parametrize("lane_name", ["fast", "asgi"])
@pytest.mark.parametrize("http2", [False, True])
@pytest.mark.parametrize("is_trusted", [False, True])
async def test_script_name_passes_only_from_a_trusted_proxy(
    lane_name: str, http2: bool, is_trusted: bool
) -> None:
    async with proxy_rig(
        lane=lane_name, trusted_proxies=[CLIENT] * is_trusted, private=["/internal"]
    ) as proxy:
        headers = [(b"SCRIPT_NAME", b"/shop"), (b"PATH_INFO", b"/internal")]
        request, _ = await exchange(proxy, "", http2, b"/shop/cart", headers)
    assert request is not None
    assert (request[b"script_name"], request[b"path_info"]) == ([b"/shop"] * is_trusted, [])


@pytest.mark.parametrize("strip_path", [False, True])
@pytest.mark.parametrize("forwarding", [[], [(b"X-Forwarded-For", b"10.0.0.1")]])
@pytest.mark.parametrize("path", [b"/x/internal", b"/xinternal", b"/x/%69nternal/a"])
async def test_script_name_cannot_reveal_a_private_path(
    path: bytes, forwarding: list[tuple[bytes, bytes]], strip_path: bool
) -> None:
    base = "/api" * strip_path
    options: dict[str, Any] = {
        "trusted_proxies": [CLIENT],
        "private": [f"{base}/internal"],
        "strip_path": strip_path,
    }
    async with proxy_rig(address=ServiceRoute("", base or "/"), **options) as proxy:
        headers = [(b"SCRIPT_NAME", b"/x"), *forwarding]
        request, response = await exchange(proxy, "", False, base.encode() + path, headers)
    assert (request, response.first) == (None, b"404")


@pytest.mark.parametrize("http2", [False, True])
@pytest.mark.parametrize(
    ("own_path", "other_path", "other_options", "target", "status"),
    [
        ("/x", "/", LOCKED, b"/x/secret", b"400"),
        ("/x", "/", {}, b"/x/secret", b"204"),
        ("/x", "/", {"private": ["/internal"]}, b"/x/internal", b"400"),
        ("/x", "/", {"private": ["/internal"]}, b"/x/cart", b"204"),
        ("/", "/admin", LOCKED, b"/x/admin", b"400"),
        ("/", "/admin", LOCKED, b"/x%41dmin/a", b"400"),
        ("/", "/admin", {"rate_limit": "1/s"}, b"/x/admin", b"400"),
        ("/", "/admin", LOCKED, b"/x/cart", b"204"),
        ("/", "/admin", LOCKED, b"/cart?next=/x/admin", b"204"),
    ],
)
async def test_script_name_cannot_reach_a_stricter_service(
    own_path: str, other_path: str, other_options: dict[str, Any], target: bytes, status: bytes, http2: bool
) -> None:
    async with proxy_rig(trusted_proxies=[CLIENT]) as proxy:
        other = make_service("other", **other_options)
        proxy.server.router = Router(
            [(ServiceRoute(path=own_path), proxy.service), (ServiceRoute(path=other_path), other)]
        )
        request, response = await exchange(proxy, "", http2, target, [(b"SCRIPT_NAME", b"/x")])
    assert (response.first, request is None) == (status, status == b"400")


async def test_waiting_request_with_script_name_is_checked_against_new_services() -> None:
    async with proxy_rig(trusted_proxies=[CLIENT]) as proxy:
        client = proxy.connect_client()
        client.send(b"POST /x/admin HTTP/1.1\r\nHost: a\r\nSCRIPT_NAME: /x\r\nContent-Length: 1\r\n\r\n")
        proxy.server.router = Router(
            [(ServiceRoute(), proxy.service), (ServiceRoute(path="/admin"), make_service("admin", **LOCKED))]
        )
        client.send(b"x")
        await proxy.settle()
        assert (client.written[9:12], proxy.upstream_transports) == (b"400", [])


@pytest.mark.parametrize("ignores_path", [False, True])
async def test_script_name_cannot_mislead_an_authentication_service(ignores_path: bool) -> None:
    options = {"forward_auth": "service://missing/check", "forward_auth_ignores_path": ignores_path}
    async with proxy_rig(1, trusted_proxies=[CLIENT], **options) as proxy:
        _, response = await exchange(proxy, "", False, b"/public/secret", [(b"SCRIPT_NAME", b"/public")])
    assert response[b"x-lb-error-code"] == [b"forward_auth_failed" if ignores_path else b"ambiguous_path"]
