"""Follows a deployment of containers."""

import json
from typing import Any

from analysis.harness.docker_cli import docker
from tests.support.docker.balancer import DockerBalancer
from tests.support.harness import eventually


def get_deployment(lb: DockerBalancer) -> dict[str, Any]:
    message: dict[str, Any] = lb.call("GET", "/lb/deploy").json["message"]
    return message


def wait_for_deployment(lb: DockerBalancer) -> dict[str, Any]:
    ends = ("done", "rolled-back", "failed")
    eventually(lambda: get_deployment(lb)["state"] in ends, "the deployment has ended")
    return get_deployment(lb)


def inspect(name: str) -> Any:
    return json.loads(docker("inspect", name))[0]
