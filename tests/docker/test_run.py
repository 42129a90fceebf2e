"""`loadbalancer run` and `exec` in containers."""

import pytest

from analysis.harness.docker_cli import docker
from loadbalancer.api.log_codes import LogCode
from tests.support import run_checks
from tests.support.docker.balancer import DockerBalancer
from tests.support.docker.engine import list_containers
from tests.support.harness import eventually

pytestmark = pytest.mark.usefixtures("images")


def test_run_attaches_and_leaves_no_container(fleet: str) -> None:
    with DockerBalancer(fleet, replicas=1) as lb:
        options = ("--url", f"http://127.0.0.1:{lb.port}")
        run_checks.check_pipes(options)
        run_checks.check_terminal(options)
        run_checks.check_interrupt_and_disconnect(lb, options)
        assert list_containers(fleet) == lb.names

        # The engine would drop the end of the output if the container exited while its reader is stalled.
        with run_checks.start_run(options, "head -c 30000000 /dev/zero") as client:
            paused = (
                "ps",
                "--quiet",
                "--filter",
                "status=paused",
                "--filter",
                f"label=loadbalancer.fleet={fleet}",
            )
            eventually(lambda: bool(docker(*paused).strip()), "it is paused", run_checks.TIMEOUT_SECONDS)
            assert len(client.communicate(timeout=run_checks.TIMEOUT_SECONDS)[0]) == 30_000_000

        script = "trap 'exit 7' USR1; echo begun; for _ in $(seq 600); do sleep 1; done"
        id = lb.call("POST", "/lb/jobs", {"command": ["sh", "-c", script]}).json["message"]["id"]
        eventually(lambda: lb.call("GET", f"/lb/jobs/{id}").json["message"]["lines"] == 1, "the job runs")
        lb.kill()
        lb.start()
        lb.wait_for(LogCode.JOB_ADOPTED, job=id)
        docker("kill", "--signal", "USR1", id)
        assert lb.wait_for(LogCode.JOB_FINISHED, job=id)["exit_status"] == 7
        assert lb.call("GET", f"/lb/jobs/{id}").json["message"]["output"] == ["begun"]
        eventually(lambda: list_containers(fleet) == lb.names, "its container is gone")


def test_exec_runs_inside_the_replica(fleet: str) -> None:
    with DockerBalancer(fleet, replicas=1) as lb:
        options = ("--url", f"http://127.0.0.1:{lb.port}")
        docker("exec", lb.names[0], "sh", "-c", "echo inside > /dev/shm/note")
        with run_checks.start_run(
            (*options, "-n", "-e", "A=b"), "cat - /dev/shm/note; echo $A", "exec"
        ) as client:
            assert client.communicate(timeout=run_checks.TIMEOUT_SECONDS)[0] == b"inside\nb\n"
        run_checks.check_pipes(options, "exec")
        run_checks.check_terminal(options, "exec")
        run_checks.check_interrupt_and_disconnect(lb, options, "exec")
        assert "sleep" not in docker("top", lb.names[0])

        with run_checks.start_run(options, "head -c 30000000 /dev/zero", "exec") as client:
            eventually(lambda: " T" in docker("top", lb.names[0], "-o", "pid,stat"), "the command is paused")
            assert lb.call("GET", "/home").status == 200
            assert len(client.communicate(timeout=run_checks.TIMEOUT_SECONDS)[0]) == 30_000_000
        assert client.returncode == 0
