"""`make load` counts the requests of each replica, using only the packages that `make run` installs."""

import asyncio
import os
import re
import socket
import socketserver
import subprocess
import sys
import threading
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner

from analysis.load.cpu_time import parse_cpu_seconds
from analysis.load.metrics import MetricsError
from analysis.load.record import LoadRecord
from analysis.load.replica_counts import choose_counts
from analysis.requests_per_replica import format_report, requests_per_replica, send_requests
from tests.support.harness import LoadBalancer

WITHOUT_OPTIONAL_PACKAGES = """
import sys
sys.modules.update(dict.fromkeys(["matplotlib", "numpy", "sqlalchemy"]))
from analysis.__main__ import main
main()
"""


@pytest.mark.smoke
def test_counts_add_up_without_the_optional_packages() -> None:
    with LoadBalancer(replicas=2) as lb:
        url = f"http://127.0.0.1:{lb.port}"
        arguments = ["requests-per-replica", "--requests", "200", "--concurrency", "4"]
        result = subprocess.run(
            [sys.executable, "-c", WITHOUT_OPTIONAL_PACKAGES, *arguments],
            cwd=Path(__file__).parents[3],
            env={**os.environ, "LB_URL": f"{url}/lb/services/default"},
            capture_output=True,
            text=True,
            timeout=60,
        )
        failing = CliRunner().invoke(requests_per_replica, [f"{url}/other", "--requests", "5"])
        without_path = CliRunner().invoke(requests_per_replica, [url, "--requests", "5"])
    assert result.returncode == 0, result.stderr
    counts = dict(re.findall(r"^(Server-\d) +(\d+) ", result.stdout, re.MULTILINE))
    assert list(counts) == ["Server-1", "Server-2"]
    assert sum(map(int, counts.values())) == 200
    assert f"{url}/home" in result.stdout.splitlines()[0]
    # The load balancer reads its CPU time from /proc.
    assert bool(re.search(r"load balancer \d+\.\d s", result.stdout)) == os.path.exists("/proc/self")
    assert failing.exit_code == 1
    assert "5 x status 400" in failing.output
    assert "/home" not in failing.output
    assert without_path.exit_code == 1
    assert f"{url}/home" in without_path.output


def test_responses_without_a_replica_name_are_counted_separately() -> None:
    record = LoadRecord()
    record.add(0, 0.0, 0.01, 200, b"hello")
    assert format_report(record).split()[:3] == ["(unidentified)", "1", "100.0%"]


def test_a_closed_port_is_reported_with_its_address() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        result = CliRunner().invoke(requests_per_replica, [f"http://{address}/home"])
    assert result.exit_code == 1
    assert address in result.output


@pytest.mark.parametrize("url", ["localhost", "ftp://127.0.0.1/"])
def test_an_invalid_url_is_a_usage_error(url: str) -> None:
    result = CliRunner().invoke(requests_per_replica, [url])
    assert result.exit_code == 2
    assert url in result.output


def test_an_admin_address_in_lb_url_is_a_usage_error() -> None:
    result = CliRunner().invoke(requests_per_replica, [], env={"LB_URL": "unix:admin.sock"})
    assert result.exit_code == 2
    assert "unix:admin.sock" in result.output


@pytest.mark.parametrize(("worker_samples", "expected"), [(0, 1.5), (7, None)])
def test_cpu_time_is_unknown_if_other_processes_forward(worker_samples: int, expected: float | None) -> None:
    lag = f'lb_event_loop_lag_seconds_count{{process="worker"}} {worker_samples}\n'
    assert parse_cpu_seconds(f"process_cpu_seconds_total 1.5\n{lag}") == expected


async def test_all_clients_have_a_request_in_flight_at_once() -> None:
    clients = 150  # aiohttp's default limit is 100 connections.
    barrier = asyncio.Barrier(clients)

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        if await barrier.wait():  # One client gets an invalid response.
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        else:
            writer.write(b"not HTTP\r\n\r\n")
        writer.close()
        await writer.wait_closed()

    async with await asyncio.start_server(respond, "127.0.0.1", backlog=clients) as server:
        port = server.sockets[0].getsockname()[1]
        record = await send_requests(f"http://127.0.0.1:{port}/", clients, clients)
    assert sorted(record.status) == [0, *[200] * (clients - 1)]
    assert record.errors.total() == 1


def count_anonymous_responses(lb, **env):
    """Load a page that names no replica. Return the rows of the chart, and the whole output."""
    arguments = [f"http://127.0.0.1:{lb.port}/heartbeat", "--requests", "100", "--concurrency", "2"]
    result = CliRunner().invoke(requests_per_replica, arguments, env=env)
    assert result.exit_code == 0, result.output

    rows = re.findall(r"^(\S+) +(\d+) +[\d.]+%", result.output, re.MULTILINE)
    return {name: int(count) for name, count in rows}, result.output


@pytest.mark.parametrize("workers", ["1", pytest.param("2", marks=pytest.mark.linux("--workers"))])
def test_any_application_is_counted_by_replica(monkeypatch, workers):
    # A stalled proxy process reports its last requests late.
    monkeypatch.setattr("analysis.load.replica_counts._MAX_READINGS", 300)

    with LoadBalancer("--workers", workers, replicas=1) as lb:
        assert lb.call("POST", "/add", {"n": 1, "hostnames": ["S4"]}).status == 200

        for _ in range(2):  # The second run must not count the first.
            counts, _ = count_anonymous_responses(lb)
            assert (set(counts), sum(counts.values())) == ({"Server-1", "S4"}, 100)


def test_the_admin_token_goes_only_to_its_own_load_balancer():
    token = "a-token-of-sufficient-length"
    with LoadBalancer("--admin-token", token, replicas=1) as lb:
        counts, _ = count_anonymous_responses(lb, LB_ADMIN_TOKEN=token, LB_URL=f"http://127.0.0.1:{lb.port}")
        assert counts == {"Server-1": 100}

        counts, output = count_anonymous_responses(lb, LB_ADMIN_TOKEN=token, LB_URL=None)
        assert counts == {"(unidentified)": 100}
        assert "LB_ADMIN_TOKEN" in output
        assert token not in output


@pytest.mark.parametrize(
    ("body", "measured", "expected", "has_note"),
    [
        (b"Server: nginx", Counter(S4=1), {"S4": 1}, False),
        (b"Hello from Server: S4", Counter(S4=3), {"S4": 1}, True),
        (b"Hello from Server: S4", MetricsError("hidden"), {"S4": 1}, True),
        (b"hello", Counter(S4=3), {"S4": 1}, False),
        (b"hello", Counter(S4=2, S5=1), {"S4": 0, "S5": 0}, True),
        (b"hello", Counter(), {}, True),
        (b"hello", MetricsError("hidden"), {}, True),
    ],
)
def test_metrics_that_do_not_match_the_run_get_a_note(body, measured, expected, has_note):
    record = LoadRecord()
    record.add(0, 0.0, 0.01, 200, body)

    counts, note = choose_counts(record, measured)

    assert (counts, bool(note)) == (expected, has_note)
    assert "100.0%" in format_report(record, counts)


@pytest.mark.wording
@pytest.mark.parametrize("body", [b"hello", b"Hello from Server: S4"])
@pytest.mark.parametrize(("counted", "others"), [(43, None), (45, None), (47, "at least 2")])
def test_a_failed_request_that_the_load_balancer_has_counted_appears_once(body, counted, others):
    record = LoadRecord()
    for number in range(90):
        record.add(number, 0.0, 0.01, 200, body)
    for number in range(5):
        record.add(90 + number, 0.0, 60.0, 0, b"TimeoutError")

    counts, note = choose_counts(record, Counter(S4=50, S5=counted))

    rows = re.findall(r"^\S+ +(\d+) +[\d.]+%", format_report(record, counts), re.MULTILINE)
    assert sum(map(int, rows)) == 90
    assert re.findall(r"also counted (.*) requests of other clients", note) == ([others] if others else [])


def test_loopback_in_a_container_suggests_the_service_name():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}/shop?page=2"
        result = CliRunner().invoke(requests_per_replica, [url], env={"LOADBALANCER_IN_IMAGE": "1"})
    assert result.exit_code == 1
    assert "http://lb:5000/shop?page=2" in result.output


def test_own_limit_of_open_files_is_named_first_and_fails_no_request():
    with LoadBalancer(replicas=1) as lb:
        command = [
            sys.executable,
            "-m",
            "analysis",
            "requests-per-replica",
            f"http://127.0.0.1:{lb.port}/home",
        ]
        limited = [
            "sh",
            "-c",
            'ulimit -n 100; exec "$@" --requests 200 --concurrency 200 2>&1',
            "sh",
            *command,
        ]
        result = subprocess.run(limited, cwd=Path(__file__).parents[3], capture_output=True, text=True)

    assert result.returncode == 0, result.stdout
    advice = result.stdout.splitlines()[0]
    assert "ulimit" in advice
    assert "464" in advice  # A load balancer with the same limit needs two files for each request.


@contextmanager
def responding_with(response):
    """Run a server that sends these bytes for each request and closes the connection. Yield its port."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            if self.request.recv(4096):
                self.request.sendall(response)

    class Server(socketserver.TCPServer):
        request_queue_size = 1024

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_address[1]
        server.shutdown()


def run_burst(port, clients, programs):
    arguments = [f"http://127.0.0.1:{port}/home", f"--requests={clients}", f"--concurrency={clients}"]
    result = CliRunner().invoke(requests_per_replica, arguments, env={"PATH": str(programs)})
    assert result.exit_code == 1
    return result.output


@pytest.fixture
def short_queue(monkeypatch, tmp_path):
    (tmp_path / "somaxconn").write_text("140\n")
    monkeypatch.setattr("analysis.requests_per_replica._QUEUE_LIMIT_FILE", tmp_path / "somaxconn")


@pytest.mark.usefixtures("short_queue")
@pytest.mark.parametrize("docker", ["absent", "other port", "this port"])
def test_docker_is_suspected_only_if_it_publishes_the_port(tmp_path, docker):
    with responding_with(b"") as port:
        if docker != "absent":
            published = port if docker == "this port" else 1
            (tmp_path / "docker").write_text(f"#!/bin/sh\necho '127.0.0.1:{published}->{port}/tcp'\n")
            (tmp_path / "docker").chmod(0o755)

        broken = run_burst(port, 150, tmp_path)
        alone = run_burst(port, 1, tmp_path)

    closed = run_burst(port, 1, tmp_path)

    assert ("somaxconn" in broken) == (docker != "this port")
    for output in (broken, closed):
        assert ("docker compose restart" in output) == (docker == "this port")
    assert "docker" not in alone


@pytest.mark.usefixtures("short_queue")
@pytest.mark.parametrize(
    ("response", "clients"),
    [(b"", 135), (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\ncut", 150), (b"not HTTP\r\n\r\n", 150)],
    ids=["the queue has room", "cut body", "not HTTP"],
)
def test_the_listen_queue_is_not_suspected_if_it_cannot_be_the_cause(tmp_path, response, clients):
    with responding_with(response) as port:
        output = run_burst(port, clients, tmp_path)

    assert f"{clients} failed" in output
    assert "somaxconn" not in output


@pytest.mark.parametrize("clients", [1, 2])
def test_only_several_clients_are_told_to_lower_the_concurrency(monkeypatch, tmp_path, clients):
    monkeypatch.setattr("analysis.requests_per_replica.REQUEST_TIMEOUT", 0.01)
    monkeypatch.setattr("analysis.load.metrics.TIMEOUT_SECONDS", 0.01)

    with socket.create_server(("127.0.0.1", 0)) as silent:
        output = run_burst(silent.getsockname()[1], clients, tmp_path)

    assert f"{clients} x TimeoutError" in output
    assert ("--concurrency" in output) == (clients > 1)
