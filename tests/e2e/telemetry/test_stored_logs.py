"""The output of process replicas and jobs outlives them and their load balancer."""

from pathlib import Path

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import LoadBalancer, eventually
from tests.support.log_scenario import CONFIG, FLOOD, check_flood, check_history, run, write_config
from tests.support.messages import find_numbers


def test_output_and_jobs_outlive_deployments_and_restarts(tmp_path: Path) -> None:
    with LoadBalancer("--config", write_config(tmp_path, CONFIG), replicas=None) as lb:
        check_history(lb)


def test_flood_leaves_a_marked_gap_and_the_last_line(tmp_path: Path) -> None:
    with LoadBalancer("--config", write_config(tmp_path, FLOOD), replicas=None) as lb:
        check_flood(lb)


def test_burst_of_a_job_is_stored_or_counted(tmp_path: Path) -> None:
    config = write_config(tmp_path, CONFIG.replace("sh -c 'echo report; exit 3'", "seq 3000"))
    with LoadBalancer("--config", config, replicas=None) as lb:
        run(lb, "cron", "run", "report")
        lines = [line.partition(" | ")[2] for line in run(lb, "logs", "default.cron", "--since", "1h")]
    assert lines[-1] == "3000"
    assert sum(1 if line.isdigit() else find_numbers(line)[0] for line in lines) == 3000


def test_job_whose_end_nobody_saw_is_not_listed_as_running(tmp_path: Path) -> None:
    config = write_config(tmp_path, CONFIG)
    with LoadBalancer("--config", config, replicas=None, env={"XDG_STATE_HOME": str(tmp_path)}) as lb:
        command = ["sh", "-c", "echo half-$((1+1))way; exec sleep 600"]
        id = lb.call("POST", "/lb/jobs", {"command": command}).json["message"]["id"]
        eventually(
            lambda: any(b"half-2way" in file.read_bytes() for file in tmp_path.glob("*/*.logs/*-wal")),
            "the output is on disk",
        )
        lb.kill()
        lb.start()
        (job,) = lb.call("GET", "/lb/jobs").json["message"]["jobs"]
        assert (job["id"], job["state"], job["exit_status"]) == (id, "unknown", None)
        assert run(lb, "jobs", "logs", id) == ["half-2way"]


def test_output_is_shown_although_it_cannot_be_stored(tmp_path: Path) -> None:
    config = write_config(tmp_path, CONFIG)
    lb = LoadBalancer("--config", config, replicas=None, env={"XDG_STATE_HOME": str(tmp_path)})
    (tmp_path / "loadbalancer").mkdir()
    (tmp_path / "loadbalancer" / f"default-127.0.0.1-{lb.port}.logs").touch()
    with lb:
        lb.wait_for(LogCode.LOG_STORE_FAILED)
        assert run(lb, "logs") == ["worker-1 | hello 1"]
