"""An experiment on containers removes what its fleet would otherwise keep for a restart."""

import pytest

from analysis.experiment_system import run_system
from analysis.harness.docker_cli import docker

pytestmark = pytest.mark.usefixtures("images")


def list_volumes(fleet: str) -> list[str]:
    names = docker("volume", "ls", "--quiet").split()
    return [name for name in names if name.partition(".")[0].endswith(f"-{fleet}")]


@pytest.mark.long
async def test_experiment_leaves_no_volumes_or_image_tags() -> None:
    # A first replica would take the name Server-1, which `test_compose.py` needs. `/add` picks random names.
    async with run_system("docker", 0, ("--heartbeat-timeout", "20")) as system:
        fleet = f"analysis-{system.port}"
        await system.change_replicas("POST", "/add", {"n": 1, "hostnames": []})
        assert any(name.startswith("loadbalancer-document-") for name in list_volumes(fleet))
    assert list_volumes(fleet) == []
    assert docker("images", "--quiet", f"loadbalancer-kept:{fleet}-*") == ""
