"""The output of containers outlives them and their load balancer."""

from pathlib import Path

import pytest

from analysis.harness.docker_cli import docker
from loadbalancer.api.log_codes import LogCode
from tests.support.docker.balancer import DockerBalancer
from tests.support.harness import LoadBalancer, eventually
from tests.support.log_scenario import CONFIG, FLOOD, check_flood, check_history, run, write_config

pytestmark = pytest.mark.usefixtures("images")


def make_balancer(fleet: str, folder: Path, config: str) -> LoadBalancer:
    file = write_config(folder, f"web = false\n{config}")
    return LoadBalancer("--backend", "docker", "--fleet", fleet, "--config", file, replicas=None)


def test_output_and_jobs_outlive_deployments_and_restarts(fleet: str, tmp_path: Path) -> None:
    with make_balancer(fleet, tmp_path, CONFIG) as lb:
        check_history(lb)


def test_flood_leaves_a_marked_gap_and_the_last_line(fleet: str, tmp_path: Path) -> None:
    with make_balancer(fleet, tmp_path, FLOOD) as lb:
        check_flood(lb)


def test_output_of_an_adopted_container_is_complete_and_not_repeated(fleet: str) -> None:
    with DockerBalancer(fleet, "--on-exit", "keep", replicas=1) as lb:
        (name,) = lb.names

        def write(text: str) -> None:
            docker("exec", name, "sh", "-c", f"echo {text} > /proc/1/fd/1")

        def read() -> list[str]:
            return [line.partition(" | ")[2] for line in run(lb, "logs", name) if " | line" in line]

        write("line 1")
        eventually(lambda: read() == ["line 1"], "the line is recorded")
        assert lb.stop() == 0
        write("line 2")
        lb.start()
        eventually(lambda: "line 2" in read(), "the load balancer has caught up")
        assert lb.stop() == 0
        write("line 3")
        docker("kill", name)
        lb.start()
        lb.wait_for(LogCode.REPLICA_UP, 3)
        eventually(lambda: "line 3" in read(), "the last line of the exited container is recorded")
        assert read() == ["line 1", "line 2", "line 3"]
        assert not any("dropped" in line for line in run(lb, "logs", name))
        assert lb.call("DELETE", "/rm", {"n": 1}).status == 200
