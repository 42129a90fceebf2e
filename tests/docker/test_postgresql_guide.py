"""PostgreSQL as a container."""

import re
import subprocess
from pathlib import Path

import pytest

from analysis.harness.docker_cli import docker, remove_fleet_state
from tests.support.deployments import assert_succeeds, run_cli
from tests.support.harness import LoadBalancer
from tests.support.postgres_scenario import PASSWORD, Inserter, check_database, read_guide_config


@pytest.fixture
def config(fleet, tmp_path):
    if not docker("images", "--quiet", "postgres:17"):
        pytest.skip("the image postgres:17 is missing")
    (tmp_path / "db.env").write_text(f"POSTGRES_PASSWORD={PASSWORD}\nPGPASSWORD={PASSWORD}\n")
    text = read_guide_config("with Docker").replace(".env.db", f"{tmp_path}/db.env")
    text = text.replace("db-data:", f"{fleet}-data:")
    text = text.replace("[service.db", f"[service.{fleet}")
    (tmp_path / "lb.toml").write_text(f'backend = "docker"\n{text}')
    yield tmp_path / "lb.toml"

    remove_fleet_state(f"{fleet}.{fleet}")
    docker("volume", "rm", "--force", f"{fleet}-data", f"{fleet}-var-lib-postgresql-data")


@pytest.fixture
def inserter(fleet):
    def find_server() -> tuple[str, int]:
        template = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
        command = ["docker", "container", "inspect", "--format", template, f"{fleet}-server-1"]
        return subprocess.run(command, capture_output=True, text=True).stdout.strip(), 5432

    return Inserter(find_server)


@pytest.mark.long
def test_no_row_is_lost(fleet: str, tmp_path: Path, config: Path, inserter: Inserter) -> None:
    with LoadBalancer("--fleet", fleet, "--config", str(config), replicas=None) as lb:
        check_database(lb, fleet, inserter, fleet, tmp_path)


def test_the_advice_for_a_wrong_mount_point_loses_no_row(fleet, config, inserter):
    corrected = config.read_text()
    config.write_text(corrected.replace("/postgresql/data", "/postgresql"))

    with LoadBalancer("--fleet", fleet, "--config", str(config), replicas=None) as lb:
        with inserter:
            inserter.wait_for_more()
            config.write_text(corrected)
            (line,) = set(re.findall(r"volume = \[.*?\]", run_cli(lb, "apply", str(config)).stderr))

            config.write_text(re.sub("volume = .*", line, corrected))
            assert_succeeds(run_cli(lb, "apply", str(config)))
            inserter.wait_for_more()

        rows = docker("exec", f"{fleet}-server-1", "psql", "shop", "-Atc", "SELECT number FROM numbers")
        assert {*inserter.acknowledged} <= {*map(int, rows.split())}


def test_a_volume_that_is_added_after_a_removal_does_not_hide_the_rows(fleet, config, inserter):
    with_volume = config.read_text()
    without_volume = re.sub("volume = .*", "", with_volume)
    config.write_text(without_volume)

    with LoadBalancer("--fleet", fleet, "--config", str(config), "--empty", replicas=None) as lb:

        def apply(text, *options):
            config.write_text(text)
            return run_cli(lb, "apply", str(config), *options)

        with inserter:
            inserter.wait_for_more()

        assert_succeeds(apply('backend = "docker"', "--yes"))
        refused = apply(with_volume)
        assert (refused.returncode, "which are in an anonymous volume" in refused.stderr) == (1, True)

        assert_succeeds(apply(without_volume))
        assert_succeeds(apply(with_volume))
        assert_succeeds(apply('backend = "docker"', "--yes"))
        assert_succeeds(apply(with_volume))

        rows = docker("exec", f"{fleet}-server-1", "psql", "shop", "-Atc", "SELECT number FROM numbers")
        assert {*inserter.acknowledged} <= {*map(int, rows.split())}
