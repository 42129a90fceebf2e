"""Two load balancers of a Compose project are replaced by the commands of the manual."""

import os
import re
import subprocess
from contextlib import suppress
from http.client import HTTPException

import pytest

from analysis.harness.docker_cli import docker
from tests.support.docker.engine import ID_FORMAT, ROOT, list_containers
from tests.support.docker.project import ComposeProject
from tests.support.harness import eventually, request
from tests.support.load import background_load

pytestmark = [pytest.mark.usefixtures("images"), pytest.mark.long]


def test_rolling_update_of_load_balancers_fails_no_request() -> None:
    manual = (ROOT / "docs/guides/swarm-and-failover.md").read_text()
    (commands,) = re.findall(r"^(for old in .*?)```", manual, re.DOTALL | re.MULTILINE)
    ports = (15_870, 15_871)  # below those that tests and replicas draw
    options = {"LB_STANDBY": "true", "LB_PUBLISH": f"127.0.0.1:{ports[0]}-{ports[1]}", "LB_VOLUME": "data:/d"}
    options["LOADBALANCER_TAG"] = "latest"
    project = ComposeProject(**options)
    project.port = ports[0]

    def ask_either() -> int:
        for port in ports:
            with suppress(OSError, HTTPException):
                return request(port, "GET", "/home").status
        return 0

    with project:
        project.run("up", "--wait", "--scale", "lb=2", "lb")
        eventually(lambda: len(list_containers(project.name, ID_FORMAT)) == 3, "the replicas exist")
        eventually(lambda: ask_either() == 200, "a replica serves")
        before = list_containers(project.name, ID_FORMAT)
        changed = {**os.environ, **options, "COMPOSE_PROJECT_NAME": project.name, "LB_VIA": "new"}
        with background_load(ask_either) as statuses:
            subprocess.run(["sh", "-c", commands], cwd=ROOT, env=changed, check=True)
        assert set(statuses) == {200}
        assert list_containers(project.name, ID_FORMAT) == before
        balancers = docker("ps", "--quiet", "--filter", f"name={project.name}-lb").split()
        assert docker("inspect", *balancers).count("LB_VIA=new") == 2
        assert (
            docker("inspect", "--format", "{{(index .Mounts 0).Name}}", before[0]) == f"{project.name}_data"
        )
    docker("volume", "rm", "--force", f"{project.name}_data")
