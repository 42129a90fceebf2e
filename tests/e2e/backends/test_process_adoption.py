"""With `--on-exit keep`, the next load balancer adopts the processes of replicas and jobs."""

import os
import signal
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends import procfs
from tests.support.adoption_scenario import (
    build_gated_job,
    check_counter,
    describe_job,
    get_last_backup,
    is_running,
    list_ids,
    run_application,
    start_backup,
)
from tests.support.harness import LoadBalancer, eventually, loadbalancer

KEEP = ("--on-exit", "keep")


def test_replicas_output_and_job_survive_sigterm(tmp_path: Path) -> None:
    with run_application(tmp_path, *KEEP) as lb:
        ids, job = list_ids(lb), start_backup(lb)
        assert lb.stop() == 0
        lb.start()
        assert list_ids(lb) == ids
        assert lb.call("GET", "/home").status == 200
        check_counter(lb)
        assert get_last_backup(lb)["status"] == "running"
        assert lb.call("POST", "/lb/cron/backup/run").status == 409

        (tmp_path / "go").touch()
        assert lb.wait_for(LogCode.JOB_FINISHED, job=job)["exit_status"] == 7
        assert describe_job(lb, job)["output"] == ["begun", "ended"]
        eventually(lambda: get_last_backup(lb)["exit_status"] == 7, "cron has the result")
        lb.assert_not_logged(LogCode.JOB_INTERRUPTED, LogCode.REPLICA_DOWN)


def test_exits_while_no_load_balancer_runs_are_reported(tmp_path: Path) -> None:
    with run_application(tmp_path, *KEEP) as lb:
        ids, job = list_ids(lb), start_backup(lb)
        lb.kill()
        (tmp_path / "go").touch()
        os.kill(int(ids["Server-1"]), signal.SIGKILL)
        exited = (tmp_path / "starts").read_text().strip(), ids["Server-1"]
        eventually(lambda: not any(map(is_running, exited)), "both have exited")
        assert [procfs.read_stat_fields(id)[0] for id in exited] == ["Z", "Z"], "no ID can be reused"

        lb.start()
        assert lb.wait_for(LogCode.JOB_FINISHED, job=job)["exit_status"] == 7
        assert describe_job(lb, job)["output"][-1] == "ended"
        eventually(lambda: get_last_backup(lb)["exit_status"] == 7, "cron has the result")
        assert {name for name, id in list_ids(lb).items() if id != ids[name]} == {"Server-1"}
        eventually(lambda: not any(map(procfs.read_stat_fields, exited)), "both are reaped")


def test_adopted_job_keeps_its_timeout_and_its_private_output(tmp_path: Path) -> None:
    with run_application(tmp_path, *KEEP) as lb:
        request = {"command": build_gated_job(tmp_path, 0), "timeout": 3}
        job = lb.call("POST", "/lb/jobs", request).json["message"]["id"]
        lb.kill()
        lb.start()
        assert lb.wait_for(LogCode.JOB_FINISHED, job=job)["status"] == "timed-out"
        lb.assert_not_logged(LogCode.REPLICA_OUTPUT, replica=job)


def test_release_command_is_stopped_and_not_adopted(tmp_path: Path) -> None:
    with run_application(tmp_path, *KEEP) as lb:
        lb.call("POST", "/lb/deploy", {"before": "sh -c 'echo $$; exec sleep 600'"})
        id = lb.wait_for(LogCode.REPLICA_OUTPUT, replica="before")["line"]
        lb.kill()
        lb.start()
        lb.wait_for(LogCode.JOB_INTERRUPTED, job="before")
        eventually(lambda: not is_running(id), "the command has stopped")


def test_flood_without_a_load_balancer_is_marked(tmp_path: Path) -> None:
    wait = "for _ in $(seq 6000); do test -e go && break; sleep 0.05; done"
    script = f"cd {tmp_path}; {wait}; seq 1000000; touch done"
    with run_application(tmp_path, *KEEP) as lb:
        job = lb.call("POST", "/lb/jobs", {"command": ["sh", "-c", script]}).json["message"]["id"]
        assert lb.stop() == 0
        (tmp_path / "go").touch()
        eventually((tmp_path / "done").exists, "the job was not blocked")
        lb.start()
        lb.wait_for(LogCode.JOB_FINISHED, job=job, status="succeeded")
        output = describe_job(lb, job)["output"]
        dropped = sum(int(line.split()[0][1:]) for line in output if not line.isdigit())
        assert (output[-1], dropped + sum(map(str.isdigit, output))) == ("1000000", 1_000_000)


def test_failed_start_leaves_kept_replicas_and_the_default_removes_them(tmp_path: Path) -> None:
    with run_application(tmp_path, LB_ON_EXIT="keep") as lb:
        ids = list_ids(lb)
        assert lb.stop() == 0
        lb.add_options("--on-exit", "remove")
        (state,) = (tmp_path / "state" / "loadbalancer").glob("default-*.json")
        saved = state.read_text()
        state.write_text("[")
        state.with_suffix(".json.fallback").unlink()
        with pytest.raises(AssertionError, match="cannot read the saved state"):
            lb.start()
        state.write_text(saved)
        lb.start()
        assert list_ids(lb) == ids
        lb.kill()
        eventually(lambda: not any(map(is_running, ids.values())), "nothing is left")


def test_fresh_replaces_kept_replicas_and_stops_jobs(tmp_path: Path) -> None:
    with run_application(tmp_path, *KEEP, "--fresh") as lb:
        ids = list_ids(lb)
        start_backup(lb)
        assert lb.stop() == 0
        lb.start()
        assert not any(map(is_running, [*ids.values(), (tmp_path / "starts").read_text().strip()]))


def test_replicas_keep_their_shared_secret(tmp_path: Path) -> None:
    def read_token(lb: LoadBalancer, hostname: str) -> list[bytes]:
        variables = Path(f"/proc/{lb.pid(hostname)}/environ").read_bytes().split(b"\0")
        return [variable for variable in variables if variable.startswith(b"FLEET_TOKEN=")]

    with run_application(tmp_path, *KEEP, "--members-path", "/home") as lb:
        lb.kill()
        lb.start()
        assert lb.call("POST", "/add", {"n": 1, "hostnames": ["new"]}).status == 200
        assert read_token(lb, "new") == read_token(lb, "Server-1") != []


def test_unit_does_not_kill_kept_processes() -> None:
    assert "KillMode=process\n" in loadbalancer("unit", *KEEP).stdout
    assert "KillMode=process\n" in loadbalancer("unit").stdout, "a crash must spare the replicas too"
