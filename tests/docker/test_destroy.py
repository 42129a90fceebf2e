"""`loadbalancer destroy` with containers."""

import pytest

from analysis.harness.docker_cli import docker
from loadbalancer.api.error_codes import ErrorCode
from tests.support.docker.balancer import DockerBalancer
from tests.support.docker.engine import list_containers
from tests.support.harness import loadbalancer

pytestmark = pytest.mark.usefixtures("images")


def test_destroy_removes_all_but_the_data(fleet: str) -> None:
    destroy, data = ("destroy", fleet, "--backend", "docker", "--yes"), f"data-of-{fleet}"
    try:
        with DockerBalancer(fleet, "--on-exit", "keep", "--volume", f"{data}:/data", replicas=1) as lb:
            env = {"XDG_STATE_HOME": str(lb.state_folder.parent)}
            assert loadbalancer(*destroy, env=env).error_code is ErrorCode.FLEET_IN_USE

        token = lb.state_folder / "admin-tokens" / fleet / "token"
        assert token.exists()
        assert loadbalancer(*destroy, env=env).returncode == 0
        assert not token.parent.exists()
        assert list_containers(fleet) == []
        names = " ".join([docker("volume", "ls", "--quiet"), docker("network", "ls"), docker("images")])
        assert [name for name in names.split() if fleet in name] == [data]
    finally:
        loadbalancer(*destroy)
        docker("volume", "rm", "--force", data)
