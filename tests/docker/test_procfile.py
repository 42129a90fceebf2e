"""A Procfile in an image, and a cron job in a container."""

from pathlib import Path

import pytest

from analysis.harness.docker_cli import docker, remove_fleet_state
from loadbalancer.api.log_codes import LogCode
from tests.support.docker.engine import ID_FORMAT, SERVER_IMAGE, list_containers
from tests.support.harness import LoadBalancer, loadbalancer

pytestmark = pytest.mark.usefixtures("images")


def test_image_provides_its_commands(fleet: str, tmp_path: Path) -> None:
    (tmp_path / "Procfile").write_text("web: cd /app && python -m http.server $PORT\n")
    (tmp_path / "Dockerfile").write_text(f"FROM {SERVER_IMAGE}\nENTRYPOINT []\nCOPY Procfile .\n")
    (config := tmp_path / "lb.toml").write_text(
        f'[service.{fleet}]\nimage = "{fleet}"\nprocfile = "Procfile"\nreplicas = 1\nheartbeat-timeout = 20\n'
        f'[service.{fleet}.cron.show]\nschedule = "0 0 29 2 *"\ncommand = "cat Procfile"\n'
    )
    docker("build", "--tag", fleet, str(tmp_path))
    try:
        with LoadBalancer(
            "--backend", "docker", "--fleet", fleet, "--config", str(config), replicas=None
        ) as lb:
            url = f"http://127.0.0.1:{lb.port}"
            lb.wait_for(LogCode.REPLICA_UP)
            assert lb.call("GET", "/Procfile").body.startswith(b"web:")
            (container,) = list_containers(f"{fleet}.{fleet}", ID_FORMAT)
            programs = docker("top", container, "-o", "pid,comm").split()[3::2]
            assert "sh" not in programs, "no shell stands between SIGTERM and the server"
            result = loadbalancer("cron", "run", "show", "--url", url)
            assert (result.returncode, result.stdout[:4]) == (0, "web:")
    finally:
        remove_fleet_state(f"{fleet}.{fleet}")
        docker("rmi", "--force", fleet)
