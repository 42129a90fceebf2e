"""Proxy processes continue after their control plane is killed, and end when the next one starts.

They do so when replicas go on without it, as containers do.
"""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.fake_engine import FakeEngine
from tests.support.harness import LoadBalancer, eventually, request
from tests.support.load import background_load
from tests.support.workers import get_worker_pids


@pytest.fixture
def lb(tmp_path: Path) -> Iterator[LoadBalancer]:
    with FakeEngine(tmp_path) as engine, engine.load_balancer("--workers", "2", replicas=2) as running:
        running.wait_for(LogCode.WORKERS_READY)
        yield running


def replica_ids(lb: LoadBalancer) -> dict[str, str]:
    return {name: replica["id"] for name, replica in lb.state().items()}


def has_exited(pid: int) -> bool:
    return not Path(f"/proc/{pid}").exists()


def test_workers_serve_without_control_plane(lb: LoadBalancer) -> None:
    def ask() -> int:
        return request(lb.port, "GET", "/home").status

    before, orphans = replica_ids(lb), get_worker_pids(lb)
    with background_load(ask) as statuses:
        lb.process.kill()
        lb.process.wait()
        lb.wait_for(LogCode.CONTROL_PLANE_LOST, 2)
        enough = len(statuses) + 50
        eventually(lambda: len(statuses) >= enough, "requests are answered while nobody is in control")
    assert set(statuses) == {200}
    os.kill(orphans[0], signal.SIGKILL)
    eventually(lambda: has_exited(orphans[0]), "it has ended")
    assert request(lb.port, "GET", "/rep").status == 502, "it does not wait for the one that is gone"
    with background_load(ask) as statuses:
        eventually(lambda: len(statuses) >= 50, "the port has no dead part")
        mark = lb.mark()
        lb.start()
        lb.wait_for(LogCode.WORKERS_READY, after=mark)
        eventually(lambda: has_exited(orphans[1]), "it has ended")
        enough = len(statuses) + 50
        eventually(lambda: len(statuses) >= enough, "the successor's workers answer")
    assert set(statuses) == {200}
    assert replica_ids(lb) == before
