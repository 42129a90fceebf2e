"""Deployments with containers: names, aliases, exact images, and load balancers killed during one."""

import json
from collections.abc import Callable

import pytest

from analysis.harness.docker_cli import docker, list_state_volumes
from loadbalancer.api.log_codes import LogCode
from tests.support.docker.balancer import DockerBalancer
from tests.support.docker.deployments import inspect, wait_for_deployment
from tests.support.docker.engine import list_containers
from tests.support.harness import eventually

pytestmark = pytest.mark.usefixtures("images")


def test_deployment_and_rollback_resume_after_crash(fleet: str, image_with: Callable[[str], str]) -> None:
    other = image_with("exit 1")  # The command of the service has precedence.
    with DockerBalancer(fleet, "--drain-timeout", "1") as lb:
        first, second = lb.names
        before = inspect(first)
        began = lb.call("POST", "/lb/deploy", {"image": other, "env": {"SECRET": "hunter2"}, "bake": 0.2})
        assert began.status == 202
        lb.wait_for(LogCode.REPLICA_REPLACED)
        lb.kill()
        lb.start()
        state = wait_for_deployment(lb)
        assert state["state"] == "done"
        eventually(lambda: list_containers(fleet) == lb.names, "no container is left over")
        after = inspect(first)
        assert after["Id"] != before["Id"]
        assert after["Image"] == inspect(second)["Image"] == state["to"]["image_id"] == inspect(other)["Id"]
        assert "SECRET=hunter2" in after["Config"]["Env"]
        assert after["Config"]["Labels"]["loadbalancer.version"] == "2"
        assert first in after["NetworkSettings"]["Networks"][f"loadbalancer-{fleet}"]["Aliases"]
        protected = docker("images", "--no-trunc", "--quiet", f"loadbalancer-kept:{fleet}-*").split()
        assert {*protected} == {before["Image"], after["Image"]}, "a prune removes neither version"
        kept, _fallback = list_state_volumes(fleet)
        assert "hunter2" not in docker("volume", "inspect", kept), "nobody who lists volumes reads it"

        mark = lb.mark()
        docker("kill", second)
        lb.wait_for(LogCode.REPLICA_UP, after=mark, replica=second)
        # It gets its name a moment after it serves.
        assert inspect(lb.container_ids()[second])["Image"] == after["Image"], (
            "what dies comes back as what it was"
        )

        assert lb.call("DELETE", "/lb/deploy").status == 202
        lb.wait_for(LogCode.REPLICA_REPLACED, after=mark)
        lb.kill()
        lb.start()
        assert wait_for_deployment(lb)["state"] == "rolled-back"
        eventually(lambda: list_containers(fleet) == lb.names, "no container is left over")
        again = [inspect(name) for name in lb.names]
        assert {one["Image"] for one in again} == {before["Image"]}
        assert not any("SECRET" in json.dumps(one) for one in again)
