"""A real load balancer in front of servers that the test runs on loopback."""

import asyncio
import json
import ssl
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import grpc
import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.health.probe.http2 import MultiProtocolProber
from loadbalancer.fleet.health.probe.prober import HeartbeatConfig, HeartbeatMiss
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.page_check import PageRequest
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.platform.deploy.page_request import request_page
from tests.support.external_servers import CA_TEXT, CERTIFICATE, run_server
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer


@asynccontextmanager
async def run_load_balancer(folder: Path, urls: list[str], *options: str) -> AsyncIterator[LoadBalancer]:
    (folder / "ca.pem").write_text(CA_TEXT)
    (folder / "lb.toml").write_text(f'upstream = {json.dumps(urls)}\nupstream-ca = "{folder}/ca.pem"\n')
    patient = ("--connect-timeout", str(WAIT_TIMEOUT))
    lb = LoadBalancer("--config", str(folder / "lb.toml"), *patient, *options, replicas=None)
    await asyncio.to_thread(lb.start)
    try:
        await asyncio.to_thread(lb.wait_for, LogCode.REPLICA_UP, len(urls))
        if "--workers" in options:
            await asyncio.to_thread(lb.wait_for, LogCode.WORKERS_READY)
        yield lb
    finally:
        await asyncio.to_thread(lb.__exit__, None, None, None)


@pytest.mark.parametrize("options", [("--lane", "asgi"), ("--workers", "2")], ids=["asgi", "workers"])
@pytest.mark.linux("--workers")
async def test_balances_over_http_and_https(tmp_path: Path, options: tuple[str, ...]) -> None:
    names: list[str | None] = []
    options += ("--policy", "round-robin", "--request-header", "X-Added: 1")
    async with run_server(tls=False) as plain, run_server(tls=True, names=names) as secure:
        urls = [f"http://127.0.0.1:{plain}", f"https://localhost:{secure}"]
        async with (
            run_load_balancer(tmp_path, urls, *options) as lb,
            aiohttp.ClientSession(f"http://127.0.0.1:{lb.port}", headers={"Host": "shop.test"}) as client,
        ):
            common = {"X-Forwarded-Host": "shop.test", "X-Added": "1", "length": 500_000}
            seen: list[dict[str, object]] = []
            async with asyncio.timeout(WAIT_TIMEOUT):
                # A proxy process may learn of one server first.
                while len({reply["scheme"] for reply in seen}) < 2:
                    async with client.post("/", data=b"x" * 500_000) as response:
                        seen.append(await response.json())
            assert {**common, "Host": "shop.test", "scheme": "http"} in seen
            assert {**common, "Host": f"localhost:{secure}", "scheme": "https"} in seen
            for _ in range(3):  # One of the two proxy processes gets two, and so uses both servers.
                async with client.ws_connect("/socket") as socket:
                    await socket.send_str("hello")
                    assert await socket.receive_str() == "hello"
    assert set(names) == {"localhost"}


async def test_grpc_over_tls(tmp_path: Path) -> None:
    async def echo(request: bytes, _context: object) -> bytes:
        return request

    server = grpc.aio.server()
    methods = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test.Echo", methods)])
    pair = CERTIFICATE.private_key_pem.bytes(), CERTIFICATE.cert_chain_pems[0].bytes()
    port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
    await server.start()
    try:
        options = ("--upstream-protocol", "h2c", "--heartbeat-grpc", "/", "--upstream-host", "localhost")
        async with (
            run_load_balancer(tmp_path, [f"https://127.0.0.1:{port}"], *options) as lb,
            grpc.aio.insecure_channel(f"127.0.0.1:{lb.port}", [("grpc.enable_http_proxy", 0)]) as channel,
        ):
            assert await channel.unary_unary("/test.Echo/Echo")(b"hello", timeout=WAIT_TIMEOUT) == b"hello"
    finally:
        await server.stop(None)


@pytest.mark.parametrize(
    ("name", "ca", "tls"),
    [("localhost", "", True), ("other.test", CA_TEXT, True), ("localhost", CA_TEXT, False)],
    ids=["unknown CA", "wrong name", "no TLS"],
)
async def test_unverified_server_fails_its_heartbeat(name: str, ca: str, tls: bool) -> None:
    async with run_server(tls=tls) as port:
        spec = ServiceSpec(upstream=(f"https://{name}:{port}",), upstream_ca=ca, heartbeat_path="/")
        outcome = await MultiProtocolProber(HeartbeatConfig("/", WAIT_TIMEOUT)).probe("127.0.0.1", port, spec)
    assert isinstance(outcome, HeartbeatMiss)
    assert Reason.from_source(outcome.reason).code is ReasonCode.TLS_FAILED


async def test_page_is_requested_from_an_external_server_over_tls() -> None:
    async with run_server(tls=True) as port:
        spec = ServiceSpec(upstream=(f"https://localhost:{port}",), upstream_ca=CA_TEXT)
        instance = Instance(ReplicaIdentity("shop-1", 1), ServiceVersion(number=1, spec=spec))
        instance.mark_started("server", "127.0.0.1", port)
        assert (await request_page(instance, PageRequest("/cart"), (), WAIT_TIMEOUT)).status == 200


async def test_ca_without_key_usage_is_accepted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    create_default_context = ssl.create_default_context

    def create_as_python_3_13(cadata: str | None) -> ssl.SSLContext:
        context = create_default_context(cadata=cadata)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", create_as_python_3_13)
    (tmp_path / "extensions").write_text("subjectAltName=DNS:localhost\n")
    new_key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    for arguments in (
        f"req -x509 {new_key} -keyout ca.key -out ca.pem -subj /CN=ca",
        f"req {new_key} -keyout key.pem -out request -subj /CN=server",
        "x509 -req -in request -CA ca.pem -CAkey ca.key -set_serial 2 -extfile extensions -out cert.pem",
    ):
        await asyncio.to_thread(subprocess.run, ["openssl", *arguments.split()], cwd=tmp_path, check=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")
    ca = (tmp_path / "ca.pem").read_text()
    async with run_server(tls=True, context=context) as port:
        spec = ServiceSpec(upstream=(f"https://localhost:{port}",), upstream_ca=ca, heartbeat_path="/")
        prober = MultiProtocolProber(HeartbeatConfig("/", WAIT_TIMEOUT))
        assert await prober.probe("127.0.0.1", port, spec) is None
