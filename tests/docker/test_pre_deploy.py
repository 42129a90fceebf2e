"""Commands that run once before the first replica of a version, in containers."""

from pathlib import Path

import pytest

from loadbalancer.fleet.rules.exit_reasons import describe_exit
from loadbalancer.platform.state.deployment import RollbackCause
from tests.support.assertions import assert_mentions
from tests.support.docker.balancer import DockerBalancer
from tests.support.docker.deployments import get_deployment, inspect, wait_for_deployment
from tests.support.docker.engine import list_containers
from tests.support.harness import eventually

pytestmark = pytest.mark.usefixtures("images")


def test_pre_deploy_runs_once_with_replica_options(fleet: str, tmp_path: Path) -> None:
    notes = tmp_path / "notes"
    notes.touch()
    for place in (tmp_path, notes):
        place.chmod(0o777)
    options = ("--volume", f"{tmp_path}:/data", "--memory", "96m", "--env", "NAME=first")
    limits = "/sys/fs/cgroup/memory*/memory.limit_in_bytes /sys/fs/cgroup/memory.max"
    note = f"sh -c 'echo $NAME $SERVER_VERSION $(cat {limits} 2>/dev/null) >> /data/notes%s'"
    with DockerBalancer(fleet, *options, "--before", note % "") as lb:
        assert notes.read_text() == "first 1 100663296\n", "it ran once, with the limits of a replica"
        before = [inspect(name)["Id"] for name in lb.names]

        asked = {"env": {"NAME": "second"}, "before": note % "; echo locked; exit 3"}
        assert lb.call("POST", "/lb/deploy", asked).status == 202
        state = wait_for_deployment(lb)
        assert notes.read_text().splitlines()[1:] == ["second 2 100663296"]
        assert state["state"] == "rolled-back"
        assert state["cause"] == RollbackCause.PREPARATION_FAILED
        assert_mentions(state["reason"], "--before", describe_exit(3), "locked")
        assert state["before"] == {"state": "failed", "output": ["locked"]}
        assert [inspect(name)["Id"] for name in lb.names] == before
        assert list_containers(fleet) == lb.names, "its container is gone"

        assert lb.call("POST", "/lb/deploy", {"before": "no-such-program"}).status == 202
        assert "no-such-program" in wait_for_deployment(lb)["reason"]
        assert "--before" in get_deployment(lb)["reason"]

        # The next load balancer ends the command, and goes on with the replicas as they are.
        assert lb.call("POST", "/lb/deploy", {"before": "sleep 600"}).status == 202
        eventually(lambda: len(list_containers(fleet)) == len(lb.names) + 1, "the command runs")
        lb.kill()
        lb.start()
        eventually(lambda: list_containers(fleet) == lb.names, "its container is gone")
        assert [inspect(name)["Id"] for name in lb.names] == before
        assert get_deployment(lb)["state"] in ("idle", "rolled-back")
        assert len(notes.read_text().splitlines()) == 2, "replicas that serve need no command before"


@pytest.mark.long
def test_restart_serves_while_pre_deploy_terminates(fleet: str, tmp_path: Path) -> None:
    tmp_path.chmod(0o777)
    undo = "touch told; until test -e go; do sleep 0.1; done; touch undone; exit"
    command = f"""sh -c 'cd /data; trap "{undo}" TERM; touch begun; sleep 600 & wait'"""
    with DockerBalancer(fleet, "--volume", f"{tmp_path}:/data", "--stop-timeout", "99", replicas=1) as lb:
        assert lb.call("POST", "/lb/deploy", {"before": command}).status == 202
        eventually((tmp_path / "begun").exists, "the command runs")
        lb.kill()
        lb.start()
        eventually((tmp_path / "told").exists, "it has got SIGTERM")
        assert lb.request_status() == 200
        assert lb.call("POST", "/lb/deploy", {"before": "test -e /data/undone", "bake": 0}).status == 202
        (tmp_path / "go").touch()
        assert wait_for_deployment(lb)["state"] == "done"
