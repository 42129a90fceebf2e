"""Damaged state, `backup` and `restore` on a Swarm."""

from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker.state.store import LABEL_DOCUMENT, LABEL_ORDER
from tests.support.deployments import assert_succeeds, url_of
from tests.support.harness import loadbalancer
from tests.support.swarm.engines import OverlayNetwork, SwarmLoadBalancer


@pytest.mark.long
def test_recovers_a_config_and_restores_a_backup(anchor: OverlayNetwork, tmp_path: Path) -> None:
    def run(*arguments: str) -> None:
        assert_succeeds(lb.run_in_network(lambda: loadbalancer(*arguments, "--url", url_of(lb))))

    docker = anchor.engines.docker
    file = str(tmp_path / "backup.tar")
    with SwarmLoadBalancer(anchor, replicas=1) as lb:
        assert lb.stop() == 0
        labels = (f"--label={LABEL_DOCUMENT}={anchor.name}", f"--label={LABEL_ORDER}=1000")
        docker("config", "create", *labels, f"loadbalancer-{anchor.name}-document-1000", "-", stdin="damaged")
        lb.start()
        lb.wait_for(LogCode.DESIRED_STATE_RECOVERED)
        run("backup", file)
    docker("config", "rm", *docker("config", "ls", "-q", f"--filter=name=loadbalancer-{anchor.name}").split())
    with SwarmLoadBalancer(anchor, replicas=None) as lb:
        run("restore", file)
        assert lb.call("GET", "/home").status == 200
    docker("rmi", *docker("images", "--format={{.Repository}}:{{.Tag}}", f"*-built:{anchor.name}-*").split())
