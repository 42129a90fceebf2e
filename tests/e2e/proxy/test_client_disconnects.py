"""A client disconnect cancels its request, whether it is in flight or queued."""

import asyncio
import http.client
import itertools
import json
import random
import socket
import ssl
import time
from bisect import bisect
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import h2.config
import h2.connection
import pytest
import trustme

from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, replica_command, request
from tests.support.raw import connect, parse_statuses, read_all

ONE_AT_A_TIME = ("--command", replica_command("working"), "--max-concurrency", "1", "--queue-timeout", "60")
BODY_BYTES = 3_000_000
"""Bytes of a body that the load balancer does not read as a whole before a replica takes it."""
MAX_LATE_REQUESTS = 3
"""Requests that may begin until the load balancer hears that a client has gone."""
SENT_BYTES = 100_000
"""Bytes of which it reads a part. The rest has room in its kernel, where the end follows them."""


@pytest.fixture(scope="module")
def lb(lane: str) -> Iterator[LoadBalancer]:
    with LoadBalancer("--lane", lane, *ONE_AT_A_TIME, replicas=1) as running:
        yield running


@pytest.fixture(scope="module")
def with_tls(lane: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LoadBalancer]:
    files = tmp_path_factory.mktemp("tls")
    trustme.CA().issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(files / "both.pem")
    options = ("--tls-cert", f"{files / 'both.pem'}", "--tls-key", f"{files / 'both.pem'}")
    with LoadBalancer("--lane", lane, *ONE_AT_A_TIME, *options, replicas=1) as running:
        yield running


Disconnect = Callable[[], None]
StartRequest = Callable[[int, str], Disconnect]
"""Sends a request to a port, and returns a function that disconnects the client."""
NUMBERS = itertools.count()


def plain(port: int, target: str) -> Disconnect:
    client = socket.create_connection(("127.0.0.1", port))
    client.sendall(f"GET {target} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
    return client.close


def pipelined(port: int, target: str) -> Disconnect:
    client = socket.create_connection(("127.0.0.1", port))
    client.sendall(f"GET {target} HTTP/1.1\r\nHost: x\r\n\r\n".encode() * 2)
    return client.close


def upload(port: int, target: str) -> Disconnect:
    """Send a body, of which a part stays in the kernel while the request waits."""
    client = socket.create_connection(("127.0.0.1", port))
    client.sendall(f"POST {target} HTTP/1.1\r\nHost: x\r\nContent-Length: {BODY_BYTES}\r\n\r\n".encode())
    client.sendall(bytes(SENT_BYTES))
    return client.close


def tls(port: int, target: str) -> Disconnect:
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    client = context.wrap_socket(socket.create_connection(("127.0.0.1", port)))
    client.sendall(f"GET {target} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
    return client.close


def http2(port: int, target: str) -> tuple[socket.socket, h2.connection.H2Connection]:
    client = socket.create_connection(("127.0.0.1", port))
    protocol = h2.connection.H2Connection(h2.config.H2Configuration())
    protocol.initiate_connection()
    head = [(":method", "GET"), (":path", target), (":scheme", "http"), (":authority", "x")]
    protocol.send_headers(1, head, end_stream=True)
    client.sendall(protocol.data_to_send())
    return client, protocol


OPEN_CONNECTIONS = ExitStack()
"""Connections that must outlive their reset stream, so that only the reset can end the request."""


@pytest.fixture(autouse=True)
def _close_connections() -> Iterator[None]:
    with OPEN_CONNECTIONS:
        yield


def stream(port: int, target: str) -> Disconnect:
    client, protocol = http2(port, target)
    OPEN_CONNECTIONS.callback(client.close)

    def cancel() -> None:
        protocol.reset_stream(1, error_code=8)
        client.sendall(protocol.data_to_send())

    return cancel


def http2_connection(port: int, target: str) -> Disconnect:
    return http2(port, target)[0].close


def get(lb: LoadBalancer, target: str) -> bytes:
    """Ask the load balancer, with TLS if it wants that."""
    connection = http.client.HTTPConnection("127.0.0.1", lb.port, timeout=WAIT_TIMEOUT)
    if "--tls-cert" in lb.options:
        context = ssl._create_unverified_context()
        connection = http.client.HTTPSConnection("127.0.0.1", lb.port, timeout=WAIT_TIMEOUT, context=context)
    try:
        connection.request("GET", target, headers=lb.admin_headers)
        return connection.getresponse().read()
    finally:
        connection.close()


def replica_port(lb: LoadBalancer) -> int:
    """Return the port of the replica, which the test asks without the load balancer."""
    address = json.loads(get(lb, "/lb/replicas"))["message"]["replicas"][0]["address"]
    return int(address.rpartition(":")[2])


def count_waiting(lb: LoadBalancer) -> int:
    text = get(lb, "/lb/metrics").decode()
    return int(float(text.partition("\nlb_requests_waiting ")[2].partition("\n")[0]))


def check_disconnects(lb: LoadBalancer, in_flight: StartRequest, queued: StartRequest) -> None:
    """Disconnect one client in flight and one in the queue, and check that a third is served."""
    port = replica_port(lb)
    number = next(NUMBERS)
    first, second, third = (f"/{kind}/{number}" for kind in ("hold", "hold/queued", "quick"))

    leave = in_flight(lb.port, first)
    eventually(lambda: first in request(port, "GET", "/seen").json["begun"], "the first is in flight")
    leave_queue = queued(lb.port, second)
    eventually(lambda: count_waiting(lb) == 1, "the second waits")
    with ThreadPoolExecutor(1) as threads:
        response = threads.submit(get, lb, third)
        eventually(lambda: count_waiting(lb) == 2, "the third waits")
        leave_queue()
        eventually(lambda: count_waiting(lb) == 1, "the second has left the queue")
        leave()
        assert json.loads(response.result()) == third
    eventually(lambda: first in request(port, "GET", "/seen").json["gone"], "the replica knows of the first")
    assert second not in request(port, "GET", "/seen").json["begun"]


@pytest.mark.parametrize("client", [plain, stream, http2_connection])
def test_disconnect_frees_replica(lb: LoadBalancer, client: StartRequest) -> None:
    check_disconnects(lb, client, client)


@pytest.mark.parametrize("client", [pipelined, upload])
def test_detects_disconnect_behind_unread_bytes(lb: LoadBalancer, client: StartRequest) -> None:
    check_disconnects(lb, pipelined if client is pipelined else plain, client)


def test_disconnect_frees_replica_over_tls(with_tls: LoadBalancer) -> None:
    check_disconnects(with_tls, tls, tls)


@pytest.mark.parametrize("version", [b"1.0", b"1.1"])
def test_half_closed_client_gets_quick_response(lb: LoadBalancer, version: bytes) -> None:
    """As `printf … | nc -N` does."""
    with connect(lb) as client:
        client.sendall(b"GET /quick HTTP/%b\r\nHost: x\r\n\r\n" % version)
        client.shutdown(socket.SHUT_WR)
        assert parse_statuses(read_all(client)) == [200]


def test_half_close_option_serves_pipelined_requests() -> None:
    """As `printf … | nc` does. Without the option such a client has gone after a second."""
    asked = b"GET /quick HTTP/1.1\r\nHost: x\r\n\r\n"
    with LoadBalancer("--half-close", "--command", replica_command("working"), replicas=1) as lb:
        for count in (1, 3):
            with connect(lb) as client:
                client.sendall(asked * count)
                client.shutdown(socket.SHUT_WR)
                assert parse_statuses(read_all(client)) == [200] * count


async def test_abandoned_requests_are_not_forwarded(lb: LoadBalancer) -> None:
    """Of 1,000 requests a third are abandoned by their clients at any time."""
    port, rng = replica_port(lb), random.Random(1)
    left: dict[str, float] = {}
    responses: list[bytes] = []

    async def client(number: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", lb.port)
        writer.write(b"GET /many/%d HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n" % number)
        if number % 3:
            responses.append(await reader.read())
            writer.close()
            await writer.wait_closed()
        else:
            await asyncio.sleep(rng.uniform(0, 0.5))
            writer.transport.abort()
            await writer.wait_closed()
            left[f"/many/{number}"] = time.monotonic()

    await asyncio.gather(*(client(number) for number in range(1000)))
    assert {response[:12] for response in responses} == {b"HTTP/1.1 200"}
    begun = request(port, "GET", "/seen").json["begun"]
    assert len(left) == 334
    beginnings = sorted(begun.values())
    late = {
        target: bisect(beginnings, begun[target]) - bisect(beginnings, when)
        for target, when in left.items()
        if begun.get(target, 0) > when
    }
    assert max(late.values(), default=0) <= MAX_LATE_REQUESTS, (
        "so many requests began after the client had gone, up to its own"
    )
