"""A page keeps its assets through a deployment and a rollback."""

import asyncio

import pytest

from analysis.harness.http3_client import connect_http3
from loadbalancer.api.log_codes import LogCode
from tests.support.harness import LoadBalancer, eventually, replica_command


@pytest.mark.parametrize(
    "options", [("--lane", "asgi", "--sticky", "seat"), ("--workers", "2")], ids=["asgi", "workers"]
)
def test_single_replica_keeps_the_assets_of_its_previous_version(options: tuple[str, ...]) -> None:
    command = ("--command", replica_command("hashed_assets"))
    with LoadBalancer(*command, "--skew-window", "600", *options, replicas=1) as lb:
        if "--workers" in options:
            lb.wait_for(LogCode.WORKERS_READY)

        def get(path: str) -> tuple[int, bytes]:
            reply = lb.call("GET", path)
            return reply.status, reply.body

        assert get("/") == (200, b"/app.1.css")
        assert get("/app.2.css")[0] == 404
        assert lb.call("POST", "/lb/deploy", {"env": {"BUILD": "2"}, "bake": 0}).status < 300
        eventually(lambda: get("/")[1] == b"/app.2.css", "the new version serves")
        for _ in range(4):
            assert [get(f"/app.{build}.css")[0] for build in (1, 2, 3)] == [200, 200, 404]
        assert lb.call("DELETE", "/lb/deploy").status < 300
        eventually(lambda: get("/")[1] == b"/app.1.css", "the old version serves")
        assert get("/app.2.css") == (200, b"/app.2.css")


def test_http3_request_may_end_after_its_headers() -> None:
    async def fetch(port: int, path: str, *, ends_with_headers: bool = True) -> tuple[int, bytes]:
        async with connect_http3(port) as client:
            exchange = client.start_request(path, ends=ends_with_headers)
            if not ends_with_headers:
                await client.ping()  # The headers have arrived.
                client.send(exchange, b"", ends=True)
            await exchange.wait_finished()
            return exchange.status, exchange.body

    async def deploy(port: int) -> int:
        async with connect_http3(port) as client:
            body, fields = b'{"env": {"BUILD": "2"}, "bake": 0}', [(b"content-type", b"application/json")]
            return (await client.request("/lb/deploy", "POST", body, fields + lb.admin_fields)).status

    options = ("--command", replica_command("hashed_assets"), "--skew-window", "600", "--http3")
    with LoadBalancer(*options, "--tls-local", "--acme-host", "localhost", replicas=1) as lb:
        assert asyncio.run(deploy(lb.port)) < 300
        eventually(lambda: asyncio.run(fetch(lb.port, "/"))[1] == b"/app.2.css", "the new version serves")
        for ends in (True, False):
            paths = [f"/app.{build}.css" for build in (1, 2, 3)]
            statuses = [asyncio.run(fetch(lb.port, path, ends_with_headers=ends))[0] for path in paths]
            assert statuses == [200, 200, 404]
