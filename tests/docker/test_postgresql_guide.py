"""PostgreSQL as a container."""

import subprocess
from pathlib import Path

import pytest

from analysis.harness.docker_cli import docker, remove_fleet_state
from tests.support.harness import LoadBalancer
from tests.support.postgres_scenario import PASSWORD, Inserter, check_database, read_guide_config


@pytest.mark.long
def test_no_row_is_lost(fleet: str, tmp_path: Path) -> None:
    if not docker("images", "--quiet", "postgres:17"):
        pytest.skip("the image postgres:17 is missing")
    (tmp_path / "db.env").write_text(f"POSTGRES_PASSWORD={PASSWORD}\nPGPASSWORD={PASSWORD}\n")
    config = read_guide_config("with Docker").replace(".env.db", f"{tmp_path}/db.env")
    config = config.replace("db-data:", f"{fleet}-data:")
    config = config.replace("[service.db", f"[service.{fleet}")
    (tmp_path / "lb.toml").write_text(f'backend = "docker"\n{config}')

    def find_server() -> tuple[str, int]:
        template = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
        command = ["docker", "container", "inspect", "--format", template, f"{fleet}-server-1"]
        return subprocess.run(command, capture_output=True, text=True).stdout.strip(), 5432

    try:
        with LoadBalancer("--fleet", fleet, "--config", f"{tmp_path}/lb.toml", replicas=None) as lb:
            check_database(lb, fleet, Inserter(find_server), fleet, tmp_path)
    finally:
        remove_fleet_state(f"{fleet}.{fleet}")
        docker("volume", "rm", "--force", f"{fleet}-data")
