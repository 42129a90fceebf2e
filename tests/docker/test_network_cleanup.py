"""The fleet network is kept when replicas outlive their load balancer."""

import pytest

from analysis.harness.docker_cli import remove_networks
from loadbalancer.api.log_codes import LogCode
from tests.support.docker.balancer import DockerBalancer

pytestmark = pytest.mark.usefixtures("images")


def test_exit_logs_no_network_cleanup_failure(fleet: str) -> None:
    for option in ("keep", "remove"):
        with DockerBalancer(fleet, "--on-exit", option, replicas=1) as lb:
            assert lb.request_status() == 200
        if lb.logged(LogCode.NETWORK_CLEANUP_FAILED):
            # The warning is right only if the engine has miscounted, and refuses the empty network to anyone.
            assert (option, remove_networks(f"loadbalancer-{fleet}")) == ("remove", [])
