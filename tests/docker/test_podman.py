"""Runs the tests of the main flows on Podman's Docker socket, in a sandbox of `tools/ci/engine`."""

import os
import subprocess
import sys
from collections.abc import Iterator

import pytest

from loadbalancer.cli.compose.reading.image import ensure_image
from tests.support.docker.engine import ROOT, SERVER_IMAGE

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(os.geteuid() != 0, reason="the sandbox for Podman needs root"),
]

ENGINE = (str(ROOT / "tools/ci/engine"), "podman")

TESTS = (
    "test_compose.py::test_serves_with_three_named_containers",
    "test_compose.py::test_readme_examples",
    "test_compose_projects.py::test_a_running_project_gets_deployments_and_rollback",
    "test_image_records.py::test_image_is_protected_before_the_state_names_it",
)


@pytest.fixture
def podman(images: None, own_image: None) -> Iterator[None]:
    """Start Podman with the images that Docker has built, which saves a second compilation."""
    base = os.environ.get("BASE_IMAGE", "python:3.15-slim")
    save = ["docker", "save", base, "loadbalancer:latest", SERVER_IMAGE, ensure_image(None)]
    try:
        subprocess.run([*ENGINE, "start"], check=True)
        with subprocess.Popen(save, stdout=subprocess.PIPE) as saving:
            subprocess.run([*ENGINE, "run", "docker", "load"], stdin=saving.stdout, check=True)
        yield
    finally:
        subprocess.run([*ENGINE, "stop"], check=True)


def test_main_flows_work_on_podman(podman: None) -> None:
    # Podman has no BuildKit, which Docker's CLI would otherwise pull and run as a container.
    environment = {**os.environ, "TEST_PREBUILT_IMAGES": "1", "DOCKER_BUILDKIT": "0"}
    command = [sys.executable, "-m", "pytest", "--fail-on-skip", *(f"tests/docker/{test}" for test in TESTS)]
    assert subprocess.run([*ENGINE, "run", *command], cwd=ROOT, env=environment).returncode == 0
