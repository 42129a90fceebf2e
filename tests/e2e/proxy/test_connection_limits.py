"""At its connection or file limit, the load balancer still serves open connections and the admin API."""

import asyncio
import os
import signal
import socket
import time
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.parse import quote

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.proxy.downstream.admission import MAX_ADMIN_OVERFLOW
from tests.support.harness import LoadBalancer, eventually, loadbalancer, replica_command
from tests.support.http2_client import REQUEST, Http2TestClient
from tests.support.raw import connect, parse_statuses, read_all, read_until
from tests.support.tls.clients import CertificateFiles, request_over_http2

HOME = b"GET /home HTTP/1.1\r\nHost: x\r\n\r\n"
HEALTH = HOME.replace(b"/home", b"/lb/health")


@pytest.fixture(scope="module")
def issued(tmp_path_factory: pytest.TempPathFactory) -> CertificateFiles:
    return CertificateFiles(tmp_path_factory.mktemp("tls"))


def get_status(client: socket.socket, request: bytes = HOME) -> int:
    client.sendall(request)
    return parse_statuses(read_until(client, b"}"))[0]


def with_file_limit(files: int, *options: str, replicas: int = 2) -> LoadBalancer:
    lb = LoadBalancer(*options, replicas=replicas)
    lb.wrap("sh", "-c", f'ulimit -n {files} && exec "$0" "$@"')
    return lb


def replace_a_replica(lb: LoadBalancer) -> None:
    mark = lb.mark()
    os.kill(lb.pid("Server-1"), signal.SIGKILL)
    lb.wait_for(LogCode.REPLICA_UP, after=mark)


@pytest.mark.parametrize("option", ["--max-connections", "--max-client-connections"])
def test_reserves_connections_for_admin_api(lane: str, option: str) -> None:
    with LoadBalancer("--lane", lane, option, "1", replicas=1) as lb, connect(lb) as inside:
        assert get_status(inside) == 200
        for _ in range(2 * MAX_ADMIN_OVERFLOW):
            assert lb.call("GET", "/home").status == 503
            with connect(lb) as guest:
                guest.sendall(HEALTH + HOME)
                assert parse_statuses(read_all(guest)) == [200]
        assert "Server-1" in loadbalancer("status", "--url", f"http://127.0.0.1:{lb.port}").stdout
        assert lb.call("POST", "/add", {"n": 1}).status == 200
        with ExitStack() as streams:
            events = HOME.replace(b"/home", b"/lb/events")[:-2] + lb.admin_header_lines + b"\r\n"
            seen = [
                get_status(streams.enter_context(connect(lb)), events) for _ in range(MAX_ADMIN_OVERFLOW + 1)
            ]
        assert (seen[0], seen[-1]) == (200, 503)
        assert get_status(inside) == 200
    assert not [record for record in lb.read_log() if record.get("level") == "error"]


def test_reserves_admin_connections_over_tls_and_http2(lane: str, issued: CertificateFiles) -> None:
    options = ("--lane", lane, "--max-connections", "1", *issued.options)
    with LoadBalancer(*options, replicas=1) as lb, issued.connect(lb.port, "http/1.1") as inside:
        assert get_status(inside) == 200
        for request, status in ((HEALTH, 200), (HOME, 503)):
            with issued.connect(lb.port, "http/1.1") as client:
                assert get_status(client, request) == status
        assert "serving" in str(request_over_http2(issued.connect(lb.port, "h2"), "/lb/health"))


@pytest.mark.sampled
@pytest.mark.parametrize("options", [(), ("--lane", "asgi"), ("--workers", "2")], ids=str)
def test_file_exhaustion_spares_open_connections(options: tuple[str, ...]) -> None:
    with with_file_limit(200, *options) as lb, ExitStack() as held:
        if "--workers" in options:
            lb.wait_for(LogCode.WORKERS_READY)
        clients = ((client := held.enter_context(connect(lb)), get_status(client)) for _ in range(300))
        status_by_client = dict(clients)
        assert set(status_by_client.values()) == {200, 503}
        for _ in range(100):
            held.enter_context(connect(lb))  # These say nothing.
        inside = [client for client, status in status_by_client.items() if status == 200]
        assert len(inside) >= 60
        eventually(lambda: lb.call("GET", "/lb/health").status == 200, "the operator gets in")
        replace_a_replica(lb)
        for client in inside:
            client.sendall(HOME)
        assert {parse_statuses(read_until(client, b"}"))[0] for client in inside} == {200}
        assert "ulimit -n 200" in lb.wait_for(LogCode.CLIENTS_REJECTED)["reason"]
        held.close()
        eventually(lambda: lb.call("GET", "/home").status == 200, "there is room again")
    assert len([record for record in lb.records if record.get("level") != "info"]) < 20


def test_responds_to_every_client_of_burst() -> None:
    with with_file_limit(200) as lb, ExitStack() as held:
        lb.process.send_signal(signal.SIGSTOP)
        try:
            clients = [held.enter_context(connect(lb)) for _ in range(300)]
            for number, client in enumerate(clients):
                client.sendall(HEALTH if number == 250 else HOME)
        finally:
            lb.process.send_signal(signal.SIGCONT)
        seen = [parse_statuses(read_until(client, b"}"))[0] for client in clients]
        assert {*seen[:60], seen.pop(250)} == {200}
        assert set(seen[130:]) == {503}
        assert f'503"}} {seen.count(503)}.0' in lb.call("GET", "/lb/metrics").body.decode().replace(
            ',replica=""', ""
        )


def test_requests_wait_for_a_connection_if_files_are_short(lane: str, held: Path) -> None:
    """The files suffice for all clients, but not for a connection to a replica for each of them."""
    options = ("--lane", lane, "--command", replica_command("odd"), "--queue-timeout", "0.01")
    request = HOME.replace(b"/home", b"/hold?while=" + quote(str(held)).encode())
    with with_file_limit(1000, *options) as lb, ExitStack() as stack:
        clients = [stack.enter_context(connect(lb)) for _ in range(420)]
        for client in clients:
            client.sendall(request)
        eventually(lambda: sum(entry["in_flight"] for entry in lb.state().values()) == 420, "all are held")
        assert lb.call("GET", "/rep").status == 200
        assert lb.call("POST", "/add", {"n": 1}).status == 200  # This needs a heartbeat.
        held.unlink()
        assert {parse_statuses(read_until(client, b"\r\n\r\n"))[0] for client in clients} == {200}
    assert not [record for record in lb.read_log() if record.get("level") != "info"]


def test_idle_handshakes_do_not_block_clients(issued: CertificateFiles) -> None:
    with with_file_limit(200, *issued.options, "--head-timeout", "600") as lb, ExitStack() as held:
        for _ in range(200):
            held.enter_context(connect(lb))
        with issued.connect(lb.port, "http/1.1") as client:
            assert get_status(client) == 200


def test_streams_of_one_client_leave_spare_files() -> None:
    # By default, a request would wait for the connection of one that hangs.
    options = ("--command", replica_command("odd"), "--drain-timeout", "0", "--queue-timeout", "0")
    hang = [(name, b"/hang" if name == b":path" else value) for name, value in REQUEST]

    with with_file_limit(150, *options) as lb, Http2TestClient(lb.port) as client:
        for _ in range(128):
            client.send_request(hang)

        def are_files_taken() -> bool:
            if b"ulimit -n" in lb.call("GET", "/home").body:
                return True

            # That request has overtaken some streams, and later checks would reuse its idle connection.
            client.send_request(hang)
            return False

        eventually(are_files_taken, "the files are taken")
        assert lb.call("POST", "/add", {"n": 1}).status == 200


@pytest.mark.long
async def test_two_thousand_clients_with_500_files() -> None:
    """Each asks once a second, and connects again when it is refused. `-s` shows the figures."""
    inside: Counter[int] = Counter()
    refused_after: list[float] = []

    async def status_of(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> int:
        writer.write(HOME)
        return parse_statuses((await reader.readuntil(b"}")).lstrip())[0]

    async def client(number: int) -> None:
        await asyncio.sleep(number / 2000)
        while (began := time.monotonic()) < end:
            reader, writer = await asyncio.open_connection("127.0.0.1", lb.port)
            with closing(writer):
                if await status_of(reader, writer) == 503:
                    refused_after.append(time.monotonic() - began)
                else:
                    while time.monotonic() < end:
                        await asyncio.sleep(1)
                        inside[await status_of(reader, writer)] += 1
            await asyncio.sleep((start + number / 2000 - time.monotonic()) % 1)

    with with_file_limit(500, replicas=3) as lb:
        start = time.monotonic()
        end = start + 60
        async with asyncio.TaskGroup() as clients:
            for number in range(2000):
                clients.create_task(client(number))
            await asyncio.sleep(20)
            await asyncio.to_thread(replace_a_replica, lb)
    refused_after.sort()
    median, p99 = (refused_after[int(len(refused_after) * share)] for share in (0.5, 0.99))
    print(f"inside: {inside}; refused: {len(refused_after)}, median {median:.4f} s, p99 {p99:.4f} s")
    assert set(inside) == {200}
