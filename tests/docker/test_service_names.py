"""Containers reach the replicas of another service by its name."""

import subprocess
from pathlib import Path

import pytest

from analysis.harness.docker_cli import docker, remove_fleet_state
from loadbalancer.api.log_codes import LogCode
from tests.support.docker.engine import ID_FORMAT, list_containers
from tests.support.harness import LoadBalancer

pytestmark = pytest.mark.usefixtures("images")

CLIENT = "import sys, urllib.request as r; print(r.urlopen(sys.argv[1], timeout=60).read().decode())"


def test_service_name_resolves_to_its_replicas(fleet: str, tmp_path: Path) -> None:
    file, names = tmp_path / "lb.toml", (f"{fleet}-shop", f"{fleet}-api")
    file.write_text(
        "".join(
            f'[service.{name}]\nhost = "{name}"\nreplicas = 1\nheartbeat-timeout = 20\n' for name in names
        )
    )
    try:
        with LoadBalancer(
            "--backend", "docker", "--fleet", fleet, "--config", str(file), replicas=None
        ) as lb:
            for name in names:
                lb.wait_for(LogCode.REPLICA_UP, service=name)
            (shop,) = list_containers(f"{fleet}.{names[0]}", ID_FORMAT)
            assert names[1] in docker("exec", shop, "python", "-c", CLIENT, f"http://{names[1]}:5000/home")
    finally:
        for name in names:
            for container in list_containers(f"{fleet}.{name}", ID_FORMAT):
                subprocess.run(["docker", "rm", "--force", container], capture_output=True, timeout=60)
            remove_fleet_state(f"{fleet}.{name}")
