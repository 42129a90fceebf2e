"""A hot restart with containers, whose leader lock passes to the new process."""

from pathlib import Path

import pytest

from analysis.chaos.strict_load import StrictLoad
from analysis.harness.docker_cli import docker
from loadbalancer.api.log_codes import LogCode
from tests.support.docker.balancer import DockerBalancer
from tests.support.docker.engine import list_containers
from tests.support.harness import eventually
from tests.support.hot_restart import FAIL_AFTER_ADOPTION, hot_restart

pytestmark = pytest.mark.usefixtures("images")


@pytest.mark.long  # `test_state_upgrade.py` also keeps containers across a hot restart.
def test_containers_and_jobs_continue(fleet: str, tmp_path: Path) -> None:
    script = "trap 'exit 7' USR1; echo begun; for _ in $(seq 600); do sleep 1; done"
    with DockerBalancer(fleet, env={"PYTHONPATH": str(tmp_path)}) as lb:
        ids = lb.container_ids()
        job = lb.call("POST", "/lb/jobs", {"command": ["sh", "-c", script]}).json["message"]["id"]
        eventually(lambda: lb.call("GET", f"/lb/jobs/{job}").json["message"]["lines"] == 1, "the job runs")
        with StrictLoad(lb.port) as load:
            (tmp_path / "sitecustomize.py").write_text(FAIL_AFTER_ADOPTION)
            assert b"out of luck" in lb.call("POST", "/lb/hot-restart").body
            lb.wait_for(LogCode.HOT_RESTART_FAILED)
            (tmp_path / "sitecustomize.py").unlink()
            hot_restart(lb)
        assert [*load.outcomes] == ["200"]
        assert lb.container_ids() == ids
        docker("kill", "--signal", "USR1", job)
        assert lb.wait_for(LogCode.JOB_FINISHED, job=job)["exit_status"] == 7
    assert list_containers(fleet) == []


@pytest.mark.long
def test_leader_and_standby_restart_in_turn(fleet: str) -> None:
    with DockerBalancer(fleet) as first, DockerBalancer(fleet, "--standby", replicas=0) as second:
        ids = first.container_ids()
        with StrictLoad(first.port) as first_load, StrictLoad(second.port) as second_load:
            for lb in (second, first):
                assert lb.call("POST", "/lb/hot-restart").status == 200
                lb.wait_for(LogCode.HOT_RESTART_DONE)
            assert first.container_ids() == second.container_ids() == ids
        assert (*first_load.outcomes, *second_load.outcomes) == ("200", "200")
