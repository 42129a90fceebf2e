"""Responses that the load balancer generates for a service: caching and size limits."""

import asyncio
import http.client
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import h2.connection
import h2.events
import pytest

from analysis.harness.http3_client import connect_http3
from tests.support.harness import WAIT_TIMEOUT, replica_command
from tests.support.middleware_rig import (
    ANN_CREDENTIALS,
    ANN_ENTRY,
    BROWSER_HEADERS,
    MultiServiceLoadBalancer,
)
from tests.support.variants import VARIANTS

FRESHNESS = {
    "Cache-Control": "public, max-age=86400",
    "CDN-Cache-Control": "max-age=86400",
    "Expires": "Fri, 01 Jan 2100 00:00:00 GMT",
}
LIMITS = ("--max-body", "1000", "--max-target", "1000", "--max-head", "4000", "--max-headers", "30")
PAGE = b"<h1>Our own page</h1>"
OVERSIZED = [
    pytest.param(413, "/", {"Content-Length": "2000"}, id="body"),
    pytest.param(414, "/" + "x" * 1100, {}, id="target"),
    pytest.param(431, "/", {"Cookie": "x" * 4500}, id="head"),
    pytest.param(431, "/", {f"X-{number}": "1" for number in range(35)}, id="headers"),
]

Response = tuple[int, dict[str, str], bytes]


def make_load_balancer(folder: Path, *options: str) -> MultiServiceLoadBalancer:
    (folder / "4xx.html").write_bytes(PAGE)
    site = {
        "command": replica_command("documents"),
        "answer_header": [f"{name}: {value}" for name, value in {**FRESHNESS, "X-Site": "a"}.items()],
        "basic_auth": [ANN_ENTRY],
        "error_pages": str(folder),
        "redirect_host": ["www.site.example"],
        "host": ["site.example", "localhost"],
    }
    return MultiServiceLoadBalancer(folder, {"site": site, "bare": {"replicas": 0}}, *LIMITS, *options)


@pytest.fixture(scope="module", params=VARIANTS)
def lb(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[MultiServiceLoadBalancer]:
    with make_load_balancer(tmp_path_factory.mktemp("generated"), *VARIANTS[request.param]) as running:
        yield running


def get_http1(lb: MultiServiceLoadBalancer, host: str, target: str, headers: dict[str, str]) -> Response:
    with closing(http.client.HTTPConnection("127.0.0.1", lb.port, timeout=WAIT_TIMEOUT)) as connection:
        connection.request("GET", target, None, {"Host": host, **headers})
        response = connection.getresponse()
        return (
            response.status,
            {name.lower(): value for name, value in response.getheaders()},
            response.read(),
        )


def get_http2(lb: MultiServiceLoadBalancer, host: str, target: str, headers: dict[str, str]) -> Response:
    client = h2.connection.H2Connection()
    client.initiate_connection()
    line = {":method": "GET", ":scheme": "http", ":authority": host, ":path": target}
    client.send_headers(1, [*line.items(), *headers.items()], end_stream="Content-Length" not in headers)
    head, body = {}, b""
    with socket.create_connection(("127.0.0.1", lb.port), WAIT_TIMEOUT) as connection:
        connection.sendall(client.data_to_send())
        while data := connection.recv(65536):
            for event in client.receive_data(data):
                if isinstance(event, h2.events.ResponseReceived):
                    head = {name.decode(): value.decode() for name, value in event.headers}
                elif isinstance(event, h2.events.DataReceived):
                    body += event.data
                elif isinstance(event, h2.events.StreamEnded):
                    return int(head[":status"]), head, body
    pytest.fail("the connection ended before the response")


def test_freshness_headers_apply_to_responses_of_the_application_only(lb: MultiServiceLoadBalancer) -> None:
    generated = [lb.get("site"), lb.get("site", "/", BROWSER_HEADERS), lb.get("www.site")]
    lb.run_cli("pause", "--maintenance", "--service", "site")
    generated.append(lb.get("site", "/", ANN_CREDENTIALS))
    lb.run_cli("resume", "--service", "site")
    assert [reply.status for reply in generated] == [401, 401, 308, 503]
    for reply in generated:
        assert [reply.headers.get_all(name) for name in FRESHNESS] == [["no-store"], None, None]
        assert reply.headers["X-Site"] == "a"
    served = lb.get("site", "/", ANN_CREDENTIALS)
    assert {name: served.headers[name] for name in FRESHNESS} == FRESHNESS


def test_an_error_without_a_service_is_not_cached(lb: MultiServiceLoadBalancer) -> None:
    reply = lb.get("unknown")
    assert (reply.status, reply.headers["Cache-Control"]) == (404, "no-store")


@pytest.mark.parametrize(("status", "target", "headers"), OVERSIZED)
def test_an_oversized_request_gets_the_page_and_headers_of_its_service(
    lb: MultiServiceLoadBalancer, status: int, target: str, headers: dict[str, str]
) -> None:
    for get in (get_http1, get_http2):
        got, head, body = get(lb, "site.example", target, BROWSER_HEADERS | headers)
        assert (got, body, head.get("x-site"), head["cache-control"]) == (status, PAGE, "a", "no-store")
        got, head, _ = get(lb, "site.example", target, headers)
        assert (got, head["content-type"], head["x-site"]) == (status, "application/json", "a")
        got, head, body = get(lb, "bare.example", target, BROWSER_HEADERS | headers)
        assert (got, head["content-type"], head.get("x-site")) == (status, "text/html; charset=utf-8", None)
        assert body != PAGE


def test_an_oversized_request_over_http3_gets_the_page_of_its_service(tmp_path: Path) -> None:
    async def check(port: int) -> None:
        async with connect_http3(port) as client:
            for case in OVERSIZED:
                status, target, headers = case.values
                assert isinstance(target, str)
                assert isinstance(headers, dict)
                fields = [
                    (name.lower().encode(), value.encode())
                    for name, value in (BROWSER_HEADERS | headers).items()
                ]
                got = await client.start_request(target, fields=fields, ends=status != 413).wait_finished()
                assert (got.status, got.body, got.head.get(b"x-site")) == (status, PAGE, b"a")

    with make_load_balancer(tmp_path, "--tls-local", "--http3") as running:
        asyncio.run(check(running.port))
