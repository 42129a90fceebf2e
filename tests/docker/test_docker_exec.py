"""The image that `up` builds, and commands that reach its admin API through `docker exec`."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from analysis.harness.docker_cli import docker
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.client import containers as connection
from loadbalancer.cli.compose.reading import image
from tests.support.assertions import assert_mentions
from tests.support.harness import loadbalancer


@pytest.fixture
def container(own_image: None, fleet: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A load balancer with process replicas, labelled as that of the current directory's project."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "compose.yaml").write_text(f"name: {fleet}\nservices: {{web: {{image: unused}}}}\n")
    options = [
        f"--name={fleet}",
        f"--env=LB_ADMIN_LISTEN={connection.ADMIN_LISTEN}",
        f"--label={connection.SERVICE_LABEL}=default",
        f"--label=com.docker.compose.project={fleet}",
        "--label=com.docker.compose.service=web",
        "--label=com.docker.compose.oneoff=False",
    ]
    serve = ("serve", "--backend=process", "--replicas=1", "--command=python -m http.server $PORT")
    docker("run", "--detach", *options, image.ensure_image(None), *serve)
    try:
        connection.wait_until_ready(connection.build_container_url(fleet))
        yield fleet
    finally:
        docker("rm", "--force", fleet)


def test_commands_find_and_control_load_balancer(container: str, tmp_path: Path) -> None:
    (tmp_path / "site").mkdir()
    data = os.urandom(3_000_000)
    (tmp_path / "site" / "data").write_bytes(data)
    deployed = loadbalancer("deploy", "--folder", "site", "--bake", "0")
    assert deployed.returncode == 0, deployed.stderr

    command = [sys.executable, "-m", "loadbalancer", "run", "--service", "web", "cat", "data", "-"]
    assert subprocess.run(command, input=data, capture_output=True, check=True).stdout == data + data
    assert "Serving HTTP" in loadbalancer("logs").stdout

    rolled_back = loadbalancer("rollback")
    assert rolled_back.returncode == 0, rolled_back.stderr
    assert_mentions(rolled_back.stderr, "Compose", "data")

    docker("kill", container)
    stopped = loadbalancer("status")
    assert stopped.error_code is ErrorCode.ADMIN_API_UNAVAILABLE
    assert_mentions(stopped.stderr, container)
