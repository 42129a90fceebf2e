"""HTTP/2 replicas: gRPC retries, failure accounting and health checks."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import h2.config
import h2.connection
import h2.errors
import h2.events
import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.health.probe import http2 as probe_http2
from loadbalancer.fleet.health.probe.prober import (
    HeartbeatConfig,
    HeartbeatMiss,
    HeartbeatNotReady,
    HeartbeatOutcome,
)
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, replica_command


@pytest.fixture(scope="module")
def charged(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A file with a line for each charge of the card."""
    path = tmp_path_factory.mktemp("http2") / "charged"
    path.touch()
    return path


@pytest.fixture(scope="module")
def lb(charged: Path) -> Iterator[LoadBalancer]:
    """The replicas become healthy only if a 70,000-byte health check response is accepted."""
    command = ("--command", replica_command("http2_outcomes"), "--env", f"CHARGED={charged}")
    with LoadBalancer(
        "--upstream-protocol", "h2c", *command, "--retry-on", "idempotency-key", replicas=2
    ) as running:
        yield running


def call(lb: LoadBalancer, path: str, kind: str, **more: str) -> str | None:
    """Make a call, and return its gRPC status."""
    headers = {"Content-Type": kind, "TE": "trailers", **more}
    return lb.call("POST", path, b"\0\0\0\0\0", headers).headers.get("grpc-status")


def test_retries_grpc_call_only_with_idempotency_key(lb: LoadBalancer, charged: Path) -> None:
    """UNAVAILABLE does not guarantee that the call had no effect."""
    charged.write_text("")
    assert call(lb, "/shop.Pay/Charge", "application/grpc") == "14"
    assert len(charged.read_text().split()) == 1
    charged.write_text("")
    assert call(lb, "/shop.Pay/Charge", "application/grpc+proto", **{"Idempotency-Key": "7e0b"}) == "14"
    assert sorted(charged.read_text().split()) == ["Server-1", "Server-2"]


@pytest.mark.parametrize("kind", ["application/grpc-web+proto", "application/grpc-web-text"])
def test_grpc_web_is_classified_by_http_status(lb: LoadBalancer, kind: str) -> None:
    mark = lb.mark()
    for _ in range(8):
        assert call(lb, "/shop.Pay/Web", kind) is None
    metrics = lb.call("GET", "/lb/metrics").body.decode()
    assert 'lb_grpc_calls_total{code="missing"}' not in metrics
    lb.assert_not_logged(LogCode.REPLICA_EJECTED, LogCode.EJECTION_SKIPPED, after=mark)


@pytest.mark.parametrize("kind", ["application/grpc", "application/grpc;x=y", "Application/gRPC+json"])
def test_grpc_is_classified_by_grpc_status(lb: LoadBalancer, kind: str) -> None:
    def counted() -> int:
        lines = lb.call("GET", "/lb/metrics").body.decode().splitlines()
        return sum(int(float(line.split()[1])) for line in lines if 'calls_total{code="UNAVAILABLE"}' in line)

    before = counted()
    assert call(lb, "/shop.Pay/Charge", kind) == "14"
    eventually(lambda: counted() > before, "the call is counted")
    assert counted() == before + 1


@pytest.mark.parametrize("mode", ["no-table", "goaway"])
def test_strict_replica_comes_up_and_serves(mode: str) -> None:
    command = ("--command", replica_command("http2_strict"), "--env", f"MODE={mode}")
    with LoadBalancer("--upstream-protocol", "h2c", *command, replicas=1) as lb:
        with ThreadPoolExecutor(16) as clients:
            replies = list(clients.map(lambda method: lb.call(method, "/"), ["GET", "POST"] * 50))
        assert {(reply.status, reply.body) for reply in replies} == {(200, b"served")}


# Health checks


async def probe(port: int, service: str = "", statuses: tuple[int, int] = (100, 499)) -> HeartbeatOutcome:
    check = HeartbeatConfig("/heartbeat", WAIT_TIMEOUT, statuses=statuses)
    return await probe_http2.probe_http2(check, service, "127.0.0.1", port)


async def test_grpc_server_without_health_service_is_healthy() -> None:
    """The server resets a GET, and responds to a gRPC health check with UNIMPLEMENTED."""
    server = grpc.server(ThreadPoolExecutor(1))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        assert await probe(port) is None
        assert await probe(port, "/") is None
        assert isinstance(await probe(port, statuses=(200, 299)), HeartbeatMiss), "a reset is no 200"
    finally:
        server.stop(None)


@pytest.mark.parametrize(
    ("answer", "service", "outcome"),
    [
        ("endless", "", type(None)),
        ("refuse", "", HeartbeatNotReady),
        ("refuse", "/", HeartbeatMiss),
        ("404", "/", type(None)),
        ("500", "/", HeartbeatMiss),
        ("500", "", HeartbeatMiss),
        ("leave", "", HeartbeatMiss),
    ],
)
async def test_health_check_outcomes(answer: str, service: str, outcome: type) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
        connection.initiate_connection()
        writer.write(connection.data_to_send())
        while data := await reader.read(65_536):
            for event in connection.receive_data(data):
                if isinstance(event, h2.events.StreamEnded):
                    match answer:
                        case "endless":
                            connection.send_headers(1, [(":status", "200")])
                        case "refuse":
                            connection.reset_stream(1, h2.errors.ErrorCodes.REFUSED_STREAM)
                        case "leave":
                            connection.close_connection(last_stream_id=0)
                        case status:
                            connection.send_headers(1, [(":status", status)], end_stream=True)
            writer.write(connection.data_to_send())
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        assert type(await probe(server.sockets[0].getsockname()[1], service)) is outcome
