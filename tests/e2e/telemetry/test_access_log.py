"""The access log of a running load balancer: each request once, also over a rotation of the file."""

import json
import os
import signal
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import LoadBalancer, eventually, replica_command
from tests.support.workers import get_worker_pids


def logged_targets(*files: Path) -> list[str]:
    """Return the targets in all whole lines. The last line may just be on its way to the file."""
    whole = [line for file in files for line in file.read_text().split("\n")[:-1]]
    return sorted(json.loads(line)["target"] for line in whole)


@pytest.mark.parametrize("options", [(), ("--workers", "2")], ids=["one", "workers"])
def test_logs_each_request_once_across_rotation(tmp_path: Path, options: tuple[str, ...]) -> None:
    log, old = tmp_path / "access.log", tmp_path / "access.log.1"
    with LoadBalancer(
        "--command", replica_command("odd"), "--access-log-file", str(log), *options, replicas=1
    ) as lb:
        wanted = [f"/{number:02}" for number in range(20)]
        for target in wanted[:10]:
            assert lb.call("GET", target).status == 200
        log.rename(old)
        lb.process.send_signal(signal.SIGUSR1)
        eventually(log.exists, "the file is opened anew")
        eventually(lambda: len(logged_targets(old)) == 10, "the lines before the signal are in the old file")
        for target in wanted[10:]:
            assert lb.call("GET", target).status == 200
        eventually(lambda: logged_targets(log, old) == wanted, "each request is in one of the files")


def test_sigusr1_does_not_kill_workers(tmp_path: Path) -> None:
    """As `pkill -USR1 -f loadbalancer` does after a rotation."""
    with LoadBalancer("--access-log-file", str(tmp_path / "log"), "--workers", "2", replicas=0) as lb:
        lb.wait_for(LogCode.WORKERS_READY)
        before = get_worker_pids(lb)
        for process in (lb.process.pid, *before):
            os.kill(process, signal.SIGUSR1)
        assert lb.call("GET", "/lb/health").status in (200, 503)
        assert lb.stop() == 0
        lb.assert_not_logged(LogCode.WORKER_LOST)


def test_unwritable_access_log_fails_startup(tmp_path: Path) -> None:
    lb = LoadBalancer("--access-log-file", str(tmp_path / "missing" / "access.log"), replicas=0)
    with pytest.raises(AssertionError):
        lb.start()
    assert lb.process.poll() == 1
    (line,) = lb.records
    assert str(tmp_path / "missing" / "access.log") in line["event"]
    assert "No such file or directory" in line["event"]
