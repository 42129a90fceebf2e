"""Two stateful replicas fail at once: one dies, and one that may hold the last copy freezes."""

import os
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.model.replica_load import ReportedLoad
from tests.support.harness import LoadBalancer, eventually, replica_command
from tests.support.health_checks import TimeoutGate

STATE = (
    *("--members-path", "/cluster/members", "--start-timeout", "600"),
    *("--heartbeat-interval", "0.2", "--heartbeat-timeout", "2"),
)
VARIANTS = {"fast": (), "workers": ("--workers", "2")}


@pytest.fixture
def lb(gated: tuple[LoadBalancer, TimeoutGate]) -> LoadBalancer:
    return gated[0]


@pytest.fixture
def gate(gated: tuple[LoadBalancer, TimeoutGate]) -> TimeoutGate:
    return gated[1]


@pytest.fixture(params=VARIANTS)
def gated(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[LoadBalancer, TimeoutGate]]:
    """While the file `held` exists, no replica gets ready."""
    held = tmp_path / "held"
    command = f"sh -c 'while test -e {held}; do sleep 0.1; done; exec {replica_command('plain')}'"
    options = ("--command", command, "--policy", "round-robin", *STATE, *VARIANTS[request.param])
    running = LoadBalancer(*options, replicas=4)
    gate = TimeoutGate(running)
    with running:
        if request.param == "workers":
            running.wait_for(LogCode.WORKERS_READY)
        held.touch()
        yield running, gate
        held.unlink()


@pytest.mark.sampled
@pytest.mark.skipif(sys.platform != "linux", reason="processes are stopped by signals")
def test_requests_avoid_frozen_replica(lb: LoadBalancer, gate: TimeoutGate) -> None:
    stopped = lb.pid("Server-2")
    mark = lb.mark()
    os.kill(lb.pid("Server-3"), signal.SIGKILL)
    lb.wait_for(LogCode.REPLICA_DOWN, after=mark, replica="Server-3")
    os.kill(stopped, signal.SIGSTOP)
    try:
        gate.open("Server-2")
        with ThreadPoolExecutor(9) as clients:
            responses = list(clients.map(lambda _: lb.call("GET", "/home"), range(9)))
        assert {response.status for response in responses} == {200}, "not only after --start-timeout"
        lb.wait_for(LogCode.REPLACEMENT_DEFERRED, after=mark, replica="Server-2")
        assert lb.pid("Server-2") == stopped, "it is kept for its state"
        for _ in range(6):
            assert b"Server-2" not in lb.call("GET", "/home").body
    finally:
        gate.close()
        os.kill(stopped, signal.SIGCONT)

    def is_load_normal() -> bool:
        changes = lb.logged(LogCode.REPLICA_LOAD_CHANGED, after=mark, replica="Server-2")
        return any(ReportedLoad.NORMAL in change["reason"] for change in changes)

    eventually(is_load_normal, "the log reports its normal load")
    eventually(lambda: b"Server-2" in lb.call("GET", "/home").body, "it serves again")
