"""A shutdown stops workers and jobs while the sites still serve, and closes the port afterwards."""

import json
import shlex
import signal
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.app.stop_timeout import compute_stop_seconds
from loadbalancer.config.loader.sources import load_configuration
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, loadbalancer


def build_slow_stop(name: str, folder: Path) -> list[str]:
    """Return a command that, after SIGTERM, keeps running until the file `go` exists."""
    wait = f"for _ in $(seq 3000); do test -e {folder}/go && exit; sleep 0.1; done"
    return ["sh", "-c", f"trap 'echo {name} stopping' TERM; echo {name} running; {wait}"]


def write_config(folder: Path) -> str:
    command = json.dumps(shlex.join(build_slow_stop("worker", folder)))
    file = folder / "lb.toml"
    file.write_text(f"stop-timeout = 600\n[process.worker]\ncommand = {command}\nhealth-command = 'true'\n")
    return str(file)


@pytest.mark.parametrize("workers", ["1", "2"])
def test_site_serves_while_workers_and_jobs_stop(tmp_path: Path, workers: str) -> None:
    with LoadBalancer("--workers", workers, replicas=1, env={"LB_CONFIG": write_config(tmp_path)}) as lb:
        lb.wait_for(LogCode.REPLICA_OUTPUT, line="worker running")
        job = lb.call("POST", "/lb/jobs", {"command": build_slow_stop("job", tmp_path)}).json["message"]["id"]

        def has_printed(line: str) -> bool:
            return line in loadbalancer("jobs", "logs", job, "--url", f"http://127.0.0.1:{lb.port}").stdout

        eventually(lambda: has_printed("job running"), "the job runs")
        lb.process.send_signal(signal.SIGTERM)
        lb.wait_for(LogCode.REPLICA_OUTPUT, line="worker stopping")
        eventually(lambda: has_printed("job stopping"), "the job has got SIGTERM")
        assert lb.call("GET", "/home").status == 200
        assert lb.call("POST", "/add", {"n": 1}).status == 503
        (tmp_path / "go").touch()
        assert lb.process.wait(WAIT_TIMEOUT) == 0


def test_second_signal_ends_the_wait_for_a_worker(tmp_path: Path) -> None:
    with LoadBalancer(replicas=1, env={"LB_CONFIG": write_config(tmp_path)}) as lb:
        lb.wait_for(LogCode.REPLICA_OUTPUT, line="worker running")
        lb.process.send_signal(signal.SIGTERM)
        lb.wait_for(LogCode.REPLICA_OUTPUT, line="worker stopping")
        assert lb.stop() == 0


def test_unit_timeout_covers_every_step(tmp_path: Path) -> None:
    (file := tmp_path / "lb.toml").write_text(
        "drain-timeout = 45\nstop-timeout = 7\n[process.worker]\ncommand = 'true'\nstop-timeout = 100\n"
    )
    worker, clients, replicas = 100, 45, 45 + 7
    assert compute_stop_seconds(load_configuration({}, file, {})) == worker + clients + replicas
