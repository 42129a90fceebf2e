"""An application whose replicas, worker and jobs show whether a restart has disturbed them."""

import json
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends import procfs
from tests.support.harness import LoadBalancer, eventually, loadbalancer

COUNTER = "for number in $(seq 100000); do echo line $number; sleep 0.02; done"


def build_gated_job(folder: Path, status: int) -> list[str]:
    """Return a command that records its start in `starts`, waits for the file `go`, and exits."""
    wait = "for _ in $(seq 6000); do test -e go && break; sleep 0.05; done"
    return ["sh", "-c", f"cd {folder}; echo $$ >> starts; echo begun; {wait}; echo ended; exit {status}"]


def write_config(folder: Path, extra: str = "") -> Path:
    """Write a configuration with a worker that prints numbered lines, and a cron job that exits with 7."""
    file = folder / "lb.toml"
    file.write_text(f"""{extra}
        [process.counter]
        command = {json.dumps(shlex.join(["sh", "-c", COUNTER]))}
        health-command = "true"

        [cron.backup]
        schedule = "0 0 29 2 *"
        command = {json.dumps(shlex.join(build_gated_job(folder, 7)))}
    """)
    return file


@contextmanager
def run_application(folder: Path, *options: str, **env: str) -> Iterator[LoadBalancer]:
    """Run two web replicas and the worker. Afterwards, remove whatever was kept."""
    env |= {"LB_CONFIG": str(write_config(folder)), "XDG_STATE_HOME": str(folder / "state")}
    lb = LoadBalancer(*options, replicas=2, env=env)
    try:
        with lb:
            lb.wait_for(LogCode.REPLICA_UP, 3)
            yield lb
    finally:
        loadbalancer("destroy", "default", "--yes", "--backend", "process", env=env)


def list_ids(lb: LoadBalancer) -> dict[str, str]:
    """Return the process or container ID of each replica and worker, by hostname."""
    processes = lb.call("GET", "/lb/processes").json["message"]["processes"]
    return {replica["hostname"]: replica["id"] for process in processes for replica in process["replicas"]}


def start_backup(lb: LoadBalancer) -> str:
    """Start the cron job, wait until it has printed its first line, and return its ID."""
    mark = lb.mark()
    assert lb.call("POST", "/lb/cron/backup/run").status == 202
    id: str = lb.wait_for(LogCode.JOB_STARTED, after=mark)["job"]
    eventually(lambda: describe_job(lb, id)["lines"] == 1, "the job runs")
    return id


def describe_job(lb: LoadBalancer, id: str) -> dict[str, Any]:
    job: dict[str, Any] = lb.call("GET", f"/lb/jobs/{id}").json["message"]
    return job


def get_last_backup(lb: LoadBalancer) -> dict[str, Any]:
    run: dict[str, Any] = lb.call("GET", "/lb/cron").json["message"]["jobs"][0]["last_run"]
    return run


def check_counter(lb: LoadBalancer) -> None:
    """Check that the worker still prints, and that the log has each of its lines once."""
    lb.wait_for(LogCode.REPLICA_OUTPUT, 5, after=lb.mark(), replica="counter-1")
    lines = [record["line"] for record in lb.logged(LogCode.REPLICA_OUTPUT, replica="counter-1")]
    assert lines == [f"line {number}" for number in range(1, len(lines) + 1)]


def is_running(id: str) -> bool:
    return procfs.read_stat_fields(id)[:1] not in ([], ["Z"])
