"""Real programs that serve one request at a time, and answer no heartbeat meanwhile."""

import os
import random
import shutil
import signal
import socket
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, replica_command, request
from tests.support.health_checks import TimeoutGate

FAST_HEARTBEATS = ("--heartbeat-timeout", "1", "--heartbeat-interval", "0.2", "--max-fail-count", "2")
BLOCKING = ("--command", replica_command("blocking"), "--policy", "round-robin", *FAST_HEARTBEATS)
asgi_and_workers = pytest.mark.parametrize(
    "way", [("--lane", "asgi"), ("--workers", "2")], ids=["asgi", "workers"]
)


def replica_failures(lb: LoadBalancer) -> list[object]:
    return [
        record
        for record in lb.records
        if record.get("code") in (LogCode.REPLICA_DOWN, LogCode.REPLICA_HUNG, LogCode.REPLICA_REPLACED)
    ]


@asgi_and_workers
def test_reroutes_requests_queued_behind_slow_one(way: tuple[str, str], tmp_path: Path) -> None:
    started_file = tmp_path / "begun"
    lb = LoadBalancer(*BLOCKING, *way, replicas=2)
    gate = TimeoutGate(lb)
    with lb, ThreadPoolExecutor(13) as clients:
        slow = clients.submit(lb.call, "GET", f"/until?{started_file}")
        eventually(lambda: started_file.exists() and bool(started_file.read_text()), "the work begins")
        (name,) = started_file.read_text().split()
        gate.open(name)
        assert {reply.status for reply in clients.map(lambda _: lb.call("GET", "/"), range(12))} == {200}
        lb.wait_for(LogCode.REPLICA_LOAD_CHANGED, replica=name)
        gate.close()
        started_file.unlink()
        assert slow.result().body.decode() == name
        eventually(lambda: lb.call("GET", "/").body.decode() == name, "it is back")
        assert not replica_failures(lb)


@asgi_and_workers
def test_waits_for_busy_replica_after_client_disconnects(way: tuple[str, str], tmp_path: Path) -> None:
    started_file = tmp_path / "begun"
    lb = LoadBalancer(*BLOCKING, *way, replicas=1)
    gate = TimeoutGate(lb)
    with lb, ThreadPoolExecutor() as clients:
        with socket.create_connection(("127.0.0.1", lb.port)) as client:
            client.sendall(
                f"POST /until?{started_file} HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n".encode()
            )
            eventually(started_file.exists, "the work begins")
        gate.open("Server-1")
        eventually(lambda: lb.state()["Server-1"]["missed"] >= 3, "it is silent")
        waiting = clients.submit(lb.call, "POST", "/")
        eventually(lambda: lb.state()["Server-1"]["missed"] >= 6, "--queue-timeout is over")
        health = lb.call("GET", "/lb/health")
        gate.close()
        started_file.unlink()
        assert waiting.result().status == 200
        assert not replica_failures(lb)
        assert (health.status, "busy" in health.json["message"]) == (200, True)


def test_event_stream_of_a_proxy_process_keeps_its_replica(tmp_path: Path) -> None:
    running_file = tmp_path / "running"
    running_file.touch()
    lb = LoadBalancer(*BLOCKING, "--workers", "2", replicas=1)
    gate = TimeoutGate(lb)
    with lb, ThreadPoolExecutor() as clients:
        stream = clients.submit(lb.call, "GET", f"/events?{running_file}")
        eventually(lambda: lb.state()["Server-1"]["in_flight"] == 1, "the stream begins")
        gate.open("Server-1")
        eventually(lambda: lb.state()["Server-1"]["missed"] >= 3, "it misses too many heartbeats")
        gate.close()

        running_file.unlink()
        assert stream.result().body.endswith(b"data: end\n\n")
        assert not replica_failures(lb)


def test_hung_instance_is_replaced_and_shown_until_its_successor_fails() -> None:
    options = ("--workers", "2", "--response-timeout", "4", "--stop-timeout", "300")
    lb = LoadBalancer(*BLOCKING, *options, replicas=1)
    gate = TimeoutGate(lb)
    with lb:
        hung = lb.pid("Server-1")
        gate.open("Server-1")

        def is_shown() -> bool:
            problems = lb.call("GET", "/lb/status").json["message"]["problems"]
            return any(str(hung) in problem["trouble"] for problem in problems)

        assert lb.call("GET", "/hang").status == 504
        assert "--response-timeout" in lb.wait_for(LogCode.REPLICA_DOWN)["reason"]
        lb.wait_for(LogCode.REPLICA_UP, 2)
        assert is_shown()

        os.kill(lb.pid("Server-1"), signal.SIGKILL)
        eventually(lambda: not is_shown(), "the hung instance is killed")
        assert lb.wait_for(LogCode.REPLICA_KILLED)["id"] == str(hung)
        lb.wait_for(LogCode.REPLICA_UP, 3)


def test_grpc_call_may_occupy_only_thread() -> None:
    h2c = ("--upstream-protocol", "h2c", "--heartbeat-grpc", "test.Calls", "--env", "GRPC_THREADS=1")
    with (
        LoadBalancer("--command", replica_command("grpc_calls"), *h2c, *FAST_HEARTBEATS, replicas=1) as lb,
        grpc.insecure_channel(f"127.0.0.1:{lb.port}") as channel,
    ):
        assert channel.unary_unary("/test.Calls/One")(b"sleep 5", timeout=WAIT_TIMEOUT) == b"5 peels"
        lb.wait_for(LogCode.REPLICA_LOAD_CHANGED, 2)
        assert not replica_failures(lb)


def behind_gunicorn(replicas: int, workers: int) -> LoadBalancer:
    """Return a load balancer with the default settings."""
    if shutil.which("gunicorn") is None:
        pytest.skip("gunicorn is not installed")
    command = f"gunicorn --workers {workers} --timeout 60 tests.replicas.blocking:app"
    return LoadBalancer("--command", command, "--heartbeat-timeout", "1", replicas=replicas)


@pytest.mark.long
@pytest.mark.parametrize("replicas", [1, 3])
def test_keeps_gunicorn_during_long_requests(replicas: int) -> None:
    with behind_gunicorn(replicas, workers=1) as lb:
        before = [*map(lb.pid, lb.members())]
        for method, seconds in [("POST", 8), ("GET", 8), ("POST", 50), ("GET", 50)]:
            assert request(lb.port, method, f"/slow?{seconds}", timeout=70).status == 200
        eventually(lambda: [*map(lb.pid, lb.members())] == before, "the same processes serve")
        assert not replica_failures(lb)


@pytest.mark.long
def test_gunicorn_loses_no_request_under_mixed_load() -> None:
    def client(seed: int) -> Counter[int]:
        rng, end, statuses = random.Random(seed), time.monotonic() + 180, Counter[int]()
        while time.monotonic() < end:
            path = "/slow?6" if rng.random() < 0.1 else "/"
            statuses[request(lb.port, rng.choice(["GET", "GET", "POST"]), path, timeout=130).status] += 1
        return statuses

    with behind_gunicorn(3, workers=2) as lb, ThreadPoolExecutor(30) as clients:
        statuses = sum(clients.map(client, range(30)), Counter[int]())
        print(statuses)
        assert (set(statuses), replica_failures(lb)) == ({200}, [])
