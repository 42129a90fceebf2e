"""The whole system with replicas as processes, as `make run` starts it, under changes and faults."""

import asyncio
import errno
import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import aiohttp
import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.rules.reason_codes import ReasonCode
from tests.support.harness import (
    PYTHON,
    WAIT_TIMEOUT,
    HttpResponse,
    LoadBalancer,
    eventually,
    replica_command,
    request,
)
from tests.support.health_checks import TimeoutGate
from tests.support.messages import find_numbers


@pytest.fixture(scope="module")
def lb() -> Iterator[LoadBalancer]:
    """Run three replicas. Each test leaves them up."""
    with LoadBalancer() as running:
        yield running


async def send_load(lb: LoadBalancer, requests: int, in_flight: int) -> Counter[str]:
    """Send requests concurrently, and count the responses by message, error status or exception."""
    outcomes: Counter[str] = Counter()
    left = iter(range(requests))

    async def client(session: aiohttp.ClientSession) -> None:
        for _ in left:
            try:
                async with session.get(f"http://127.0.0.1:{lb.port}/home") as response:
                    body = await response.json()
                    outcomes[body["message"] if response.status == 200 else str(response.status)] += 1
            except (aiohttp.ClientError, OSError) as error:
                outcomes[repr(error)] += 1

    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
        await asyncio.gather(*(client(session) for _ in range(in_flight)))
    return outcomes


@pytest.mark.smoke
def test_health_state_metrics_and_openapi(lb: LoadBalancer) -> None:
    assert lb.call("GET", "/lb/health").json == {"message": "serving", "status": "successful"}
    lb.call("GET", "/home")
    lb.call("GET", "/other")
    response = lb.call("GET", "/lb/replicas").json
    assert response["status"] == "successful"
    assert response["message"]["desired"] == 3
    one = response["message"]["replicas"][0]
    assert list(one) == [
        "hostname", "number", "state", "address", "id", "version", "image", "in_flight", "requests",
        "failures", "missed", "restarts", "since", "load", "reason", "node", "condition", "weight", "avoided",
    ]  # fmt: skip

    def counted(series: str, label: str = "") -> float:
        lines = lb.call("GET", "/lb/metrics").body.decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(series) and label in line)

    eventually(lambda: counted("lb_request_duration_seconds_count ") == 2, "both requests are counted")
    assert counted("lb_requests_total{", 'status="200"') == 1
    assert counted("lb_requests_total{", 'status="400"') == 1
    metrics = lb.call("GET", "/lb/metrics").body.decode()
    assert 'lb_replicas{state="up"} 3.0' in metrics
    assert 'lb_replica_info{image="",replica="Server-1",version="1"} 1.0' in metrics
    for name in ("lb_requests_in_flight", "lb_heartbeats_missed_total", "lb_replacements_total"):
        assert f"\n{name} 0.0" in metrics
    openapi = lb.call("GET", "/lb/openapi.json").json
    assert openapi["openapi"].startswith("3.")
    assert {"/rep", "/add", "/rm", "/lb/health", "/lb/replicas"} <= set(openapi["paths"])


async def test_concurrent_requests_are_balanced(lb: LoadBalancer) -> None:
    outcomes = await send_load(lb, 2_000, 400)
    assert set(outcomes) == {f"Hello from Server: Server-{number}" for number in (1, 2, 3)}
    assert sum(outcomes.values()) == 2_000


def test_bounded_loads_keep_the_requests_in_flight_even(held: Path) -> None:
    with LoadBalancer("--command", replica_command("odd")) as lb, ThreadPoolExecutor(60) as clients:
        futures = [clients.submit(lb.call, "GET", f"/hold?while={held}") for _ in range(60)]

        def loads() -> list[int]:
            return [one["in_flight"] for one in lb.state().values()]

        eventually(lambda: sum(loads()) == 60, "all are in flight")
        assert max(loads()) <= 1.25 * 60 / 3 + 1, "the bound, rounded up"
        held.unlink()
        assert {one.result().status for one in futures} == {200}


@pytest.mark.smoke
def test_killed_replica_keeps_name_and_number(lb: LoadBalancer) -> None:
    before = lb.state()
    mark = lb.mark()
    os.kill(int(before["Server-2"]["id"]), signal.SIGKILL)
    down = lb.wait_for(LogCode.REPLICA_DOWN, replica="Server-2", after=mark)
    assert down["reason_code"] == ReasonCode.KILLED
    lb.wait_for(LogCode.REPLICA_UP, replica="Server-2", after=mark)
    after = lb.state()
    assert after["Server-2"]["id"] != before["Server-2"]["id"]
    assert after["Server-2"]["number"] == 2
    assert after["Server-2"]["restarts"] == 1
    assert "SIGKILL" in after["Server-2"]["reason"]
    for other in ("Server-1", "Server-3"):
        assert after[other]["id"] == before[other]["id"]
    assert lb.members() == ["Server-1", "Server-2", "Server-3"]


def test_hung_replica_is_replaced() -> None:
    lb = LoadBalancer("--heartbeat-timeout", "1", replicas=1)
    gate = TimeoutGate(lb)
    with lb:
        hung = lb.pid("Server-1")
        mark = lb.mark()
        os.kill(hung, signal.SIGSTOP)
        gate.open("Server-1")
        down = lb.wait_for(LogCode.REPLICA_DOWN, after=mark)
        gate.close()
        assert down["reason_code"] == ReasonCode.HEALTH_CHECK_TIMEOUT
        assert {3, 1} <= set(find_numbers(down["reason"])), "the number of misses and the timeout"
        lb.wait_for(LogCode.REPLICA_UP, after=mark)
        assert lb.pid("Server-1") != hung
        eventually(lambda: not os.path.exists(f"/proc/{hung}"), "the hung process is gone")


def test_concurrent_adds_succeed(lb: LoadBalancer) -> None:
    with ThreadPoolExecutor() as pool:
        replies = list(pool.map(lambda _: lb.call("POST", "/add", {"n": 1}), range(2)))
    assert [reply.status for reply in replies] == [200, 200]
    names = lb.members()
    assert len(names) == len(set(names)) == 5
    for one in lb.state().values():
        port = int(one["address"].rpartition(":")[2])
        response = request(port, "GET", "/home").json
        assert response["message"] == f"Hello from Server: {one['hostname']}"
    assert lb.call("DELETE", "/rm", {"n": 2, "hostnames": names[3:]}).status == 200


def test_add_completes_after_client_disconnects(lb: LoadBalancer) -> None:
    mark, body = lb.mark(), b'{"n": 1, "hostnames": ["a1"]}'
    with socket.create_connection(("127.0.0.1", lb.port)) as client:
        head = b"POST /add HTTP/1.1\r\nHost: x\r\n" + lb.admin_header_lines
        client.sendall(head + b"Content-Length: %d\r\n\r\n%b" % (len(body), body))
        lb.wait_for(LogCode.REPLICA_STARTING, replica="a1", after=mark)
    lb.wait_for(LogCode.REPLICA_UP, replica="a1", after=mark)
    eventually(lambda: lb.members()[3:] == ["a1"], "it belongs to the fleet")
    assert lb.call("DELETE", "/rm", {"n": 1, "hostnames": ["a1"]}).status == 200


async def test_the_event_stream_reports_a_replacement(lb: LoadBalancer) -> None:
    async with (
        aiohttp.ClientSession() as session,
        session.get(f"http://127.0.0.1:{lb.port}/lb/events", headers=lb.admin_headers) as stream,
    ):
        assert stream.content_type == "text/event-stream"
        assert (await stream.content.readline()) == b"event: fleet\n"
        first = json.loads((await stream.content.readline()).removeprefix(b"data: "))
        assert first["desired"] == 3
        os.kill(await asyncio.to_thread(lb.pid, "Server-1"), signal.SIGKILL)
        seen: list[str] = []
        async with asyncio.timeout(WAIT_TIMEOUT):
            while seen[-1:] != ["up"]:
                line = await stream.content.readline()
                if line.startswith(b"data: "):
                    event = json.loads(line.removeprefix(b"data: "))
                    if event["replica"] == "Server-1" and event["event"] not in ("missed", "explained"):
                        seen.append(event["event"])
    assert seen == ["down", "starting", "up"]


def test_sigterm_stops_all_replicas() -> None:
    with LoadBalancer() as lb:
        mark = lb.mark()
        pids = [int(one["id"]) for one in lb.state().values()]
        assert lb.stop() == 0
        assert not any(os.path.exists(f"/proc/{pid}") for pid in pids)
        assert lb.records[-1].get("code") == LogCode.STOPPED
        assert (
            len([record for record in lb.records[mark:] if record.get("code") == LogCode.REPLICA_REMOVED])
            == 3
        )


def test_sigterm_drains_requests_in_flight(held: Path) -> None:
    options = ("--command", replica_command("odd"), "--drain-timeout", "600")
    with LoadBalancer(*options, replicas=1) as lb, ThreadPoolExecutor() as pool:
        future = pool.submit(lb.call, "GET", f"/hold?while={held}")
        eventually(lambda: lb.state()["Server-1"]["in_flight"] == 1, "the request is in flight")
        lb.process.send_signal(signal.SIGTERM)
        eventually(lambda: not lb.is_accepting(), "no more clients are taken")
        held.unlink()
        reply = future.result()
        assert (reply.status, reply.body) == (200, b"at last")
        assert reply.headers["Connection"] == "close"
        assert lb.process.wait(WAIT_TIMEOUT) == 0


@contextmanager
def hold_endless_requests(lb: LoadBalancer) -> Iterator[None]:
    """Hold an endless stream, and a download that the client does not read."""
    with ExitStack() as held:
        for target in ("/events", f"/download?bytes={1 << 30}"):
            connection = held.enter_context(socket.create_connection(("127.0.0.1", lb.port)))
            connection.sendall(f"GET {target} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        eventually(lambda: lb.state()["Server-1"]["in_flight"] == 2, "the requests are in flight")
        yield


def test_second_sigterm_skips_draining() -> None:
    options = ("--command", replica_command("odd"), "--drain-timeout", "600", "--stop-timeout", "600")
    with LoadBalancer(*options, replicas=1) as lb, hold_endless_requests(lb):
        lb.process.send_signal(signal.SIGTERM)
        lb.wait_for(LogCode.STOPPING)
        assert lb.process.poll() is None
        assert lb.stop() == 0


def test_drain_timeout_limits_shutdown() -> None:
    options = ("--command", replica_command("odd"), "--drain-timeout", "0.2")
    with LoadBalancer(*options, replicas=1) as lb, hold_endless_requests(lb):
        assert lb.stop() == 0


def test_a_port_in_use_gives_one_line_and_status_1() -> None:
    with LoadBalancer(replicas=0) as lb:
        second = subprocess.run(
            [sys.executable, "-m", "loadbalancer", "serve", "--port", str(lb.port)],
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT,
        )
    assert second.returncode == 1
    assert second.stderr.count("\n") == 1
    for part in (f"127.0.0.1:{lb.port}", os.strerror(errno.EADDRINUSE), "--port"):
        assert part in second.stderr


def test_a_missing_command_gives_one_line_and_status_1() -> None:
    lb = LoadBalancer("--command", "nonsense")
    with pytest.raises(AssertionError):
        lb.start()
    assert lb.process.returncode == 1
    (line,) = lb.records
    assert "--command" in line["event"]
    assert "nonsense" in line["event"]


@pytest.mark.wording
def test_the_load_balancer_survives_a_service_that_exits_at_once() -> None:
    command = "sh -c 'echo out of luck; exit 7'"
    with LoadBalancer("--command", command, replicas=1, wait_for_replicas=0) as lb:
        starts = lb.wait_for(LogCode.REPLICA_DOWN, 3)
        assert starts["reason_code"] == ReasonCode.EXITED
        assert 7 in find_numbers(starts["reason"])
        assert "out of luck" in starts["reason"]
        eventually(lambda: "out of luck" in str(lb.state()["Server-1"]["reason"]), "the state says why")
        assert lb.state()["Server-1"]["restarts"] >= 2
        assert lb.call("GET", "/home").status == 503
        assert lb.call("GET", "/lb/health").status == 503

        def is_explained() -> bool:
            message = lb.call("GET", "/lb/health").json["message"]
            assert "out of luck" not in message, "a public endpoint must not show a replica's output"
            prefix = "<Error> no replica is in rotation: "
            return message.startswith(prefix) and "Server-1" in message and 7 in find_numbers(message)

        eventually(is_explained, "the health endpoint gives the reason")
        assert 7 in find_numbers(lb.wait_for(LogCode.ALL_REPLICAS_FAILED)["reason"])


def test_wrong_port_gets_hint() -> None:
    # The timeout also limits the start of the process, which takes seconds on a busy machine.
    with LoadBalancer(
        "--command", "sleep 600", "--start-timeout", "10", replicas=1, wait_for_replicas=0
    ) as lb:
        down = lb.wait_for(LogCode.REPLICA_DOWN)
        assert down["reason_code"] == ReasonCode.NOT_LISTENING
        assert re.search(r"127\.0\.0\.1:\d+", down["reason"])
        assert "PORT" in down["reason"]


def test_command_gets_replica_variables_and_environment(tmp_path: Path) -> None:
    program = tmp_path / "mine"
    program.write_text(
        f'#!/bin/sh\necho "$1 $MINE $SET $LB_LOG_LEVEL."\nexec {PYTHON} -m http.server --bind 127.0.0.1 $2\n'
    )
    program.chmod(0o755)
    env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "MINE": "ours", "LB_LOG_LEVEL": "debug"}
    command = "mine $HOSTNAME/${SERVER_ID}/$SERVER_NUMBER $PORT"
    with LoadBalancer("--command", command, "--env", "SET=by option", replicas=1, env=env) as lb:
        record = lb.wait_for(LogCode.REPLICA_OUTPUT, line="Server-1/Server-1/1 ours by option .")
        assert record["replica"] == "Server-1"
        assert lb.state()["Server-1"]["version"] == 1


def summarize_rejection(reply: HttpResponse) -> tuple[int, str | None, ErrorCode | None]:
    return reply.status, reply.headers["Retry-After"], reply.error_code


def test_queue_size_and_timeout_before_first_replica(held: Path) -> None:
    slow_to_start = f"sh -c 'while test -e {held}; do sleep 0.05; done; exec {replica_command('plain')}'"
    options = ("--command", slow_to_start, "--start-timeout", "600", "--queue-size", "1")
    lb = LoadBalancer(*options, "--queue-timeout", "600", replicas=1, wait_for_replicas=0)
    with lb, ThreadPoolExecutor() as pool:
        first = pool.submit(lb.call, "GET", "/home")
        eventually(lambda: b"\nlb_requests_waiting 1.0" in lb.call("GET", "/lb/metrics").body, "it waits")
        assert summarize_rejection(lb.call("GET", "/home")) == (503, "1", ErrorCode.QUEUE_FULL)
        held.unlink()
        assert first.result().status == 200
    held.touch()
    with LoadBalancer(*options, "--queue-timeout", "0.5", replicas=1, wait_for_replicas=0) as never:
        assert summarize_rejection(never.call("GET", "/home")) == (503, "1", ErrorCode.NO_HEALTHY_REPLICA)


@contextmanager
def run_with_failing_replica(eject_time: str) -> Iterator[LoadBalancer]:
    """Run three replicas of which Server-1 fails all requests for `/maybe`."""
    failing = 'case "$HOSTNAME" in Server-1) export FAIL=1;; esac; exec'
    command = f"sh -c '{failing} {replica_command('odd')}'"
    with LoadBalancer("--command", command, "--eject-time", eject_time, "--policy", "round-robin") as lb:
        yield lb


def test_consecutive_failures_eject_replica() -> None:
    with run_with_failing_replica("300") as lb:
        statuses = [lb.call("GET", "/maybe").status for _ in range(15)]
        assert statuses.count(500) == 5
        eventually(lambda: lb.state()["Server-1"]["state"] == "down", "it is ejected")
        lb.wait_for(LogCode.REPLICA_EJECTED, replica="Server-1")
        assert find_numbers(lb.state()["Server-1"]["reason"]) == [5, 300]
        assert {lb.call("GET", "/maybe").status for _ in range(6)} == {200}


def test_an_ejected_replica_returns_without_a_restart() -> None:
    with run_with_failing_replica("0.5") as lb:
        for _ in range(15):
            lb.call("GET", "/maybe")
        lb.wait_for(LogCode.REPLICA_READMITTED, replica="Server-1")
        assert lb.state()["Server-1"]["restarts"] == 0


def test_admin_token_protects_all_but_health() -> None:
    with LoadBalancer(replicas=1, env={"LB_ADMIN_TOKEN": "sesame"}) as lb:
        for method, path in [
            ("POST", "/add"),
            ("DELETE", "/rm"),
            ("GET", "/lb/replicas"),
            ("GET", "/lb/metrics"),
        ]:
            for headers in ({}, {"Authorization": "Bearer wrong"}, {"Authorization": "Basic sesame"}):
                refused = lb.call(method, path, {"n": 1}, headers)
                assert refused.status == 401
                assert refused.headers["WWW-Authenticate"] == "Bearer"
                assert refused.json["status"] == "failure"
        assert lb.call("GET", "/lb/health").status == lb.call("GET", "/rep").status == 200
        assert lb.call("GET", "/home").status == 200
        assert lb.call("POST", "/add", {"n": 1}, {"Authorization": "bearer sesame"}).status == 200
        assert "sesame" not in json.dumps(lb.read_log())
