"""Containers that answer no heartbeat while they hold a request."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from analysis.harness.docker_cli import docker
from loadbalancer.api.log_codes import LogCode
from tests.support.docker.balancer import DockerBalancer, build_replica_options
from tests.support.harness import eventually


@pytest.mark.usefixtures("images")
def test_busy_container_is_kept_until_its_process_stops(fleet: str) -> None:
    options = (*build_replica_options("blocking"), "--heartbeat-timeout", "1")
    with DockerBalancer(fleet, *options, replicas=1) as lb, ThreadPoolExecutor() as clients:
        ((name, container),) = lb.container_ids().items()
        slow = clients.submit(lb.request_status, "POST", "/slow?600")
        eventually(lambda: lb.state()[name]["missed"] > 3, "it is silent")
        assert (lb.state()[name]["load"], lb.container_ids()) == ("busy", {name: container})
        docker("exec", container, "sh", "-c", "kill -STOP -1")
        lb.wait_for(LogCode.REPLICA_DOWN)
        assert slow.result() == 502
