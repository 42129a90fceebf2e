"""Fixtures for tests with a real Docker Engine. The tests are skipped if no engine answers.

The files of this folder run side by side on one engine, where each container has a name of its own. So a test
takes its names from the fixture `fleet`: `DockerBalancer(fleet)` has the replicas `FLEET-1`, `FLEET-2` …, a
`Project` of Compose has its own names, too, and the name of whatever else a test starts begins with the
fleet's. Only `test_compose.py` has `Server-1`, `Server-2` …, the names that users get.
"""

import subprocess
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from analysis.harness.docker_cli import docker
from tests.support.docker.engine import (
    SERVER_IMAGE,
    new_fleet,
)
from tests.support.docker.shared_images import build_own_image, build_sample_images
from tests.support.docker.user_project import UserProject

TEST_TIMEOUT_SECONDS = 600
"""Seconds for one test. The first one also builds the images."""


def _is_engine_available() -> bool:
    try:
        return subprocess.run(["docker", "info"], capture_output=True, timeout=20).returncode == 0
    except (OSError, subprocess.TimeoutExpired):
        return False


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    here = [item for item in items if Path(__file__).parent in item.path.parents]
    if here and not _is_engine_available():
        for item in here:
            item.add_marker(pytest.mark.skip(reason="no Docker Engine answers"))
    for item in here:
        item.add_marker(pytest.mark.docker)
        if item.get_closest_marker("timeout") is None:
            item.add_marker(pytest.mark.timeout(TEST_TIMEOUT_SECONDS))


@pytest.fixture(scope="session")
def images(tmp_path_factory: pytest.TempPathFactory) -> None:
    build_sample_images(tmp_path_factory)


@pytest.fixture
def fleet() -> Iterator[str]:
    """See `new_fleet`."""
    with new_fleet() as name:
        yield name


@pytest.fixture
def image_with(images: None) -> Iterator[Callable[[str], str]]:
    """Yield a function that builds the image of the sample replica with another command."""
    made = []

    def make(shell: str) -> str:
        tag = f"lbtest-{uuid.uuid4().hex[:8]}"
        script = shell.replace('"', '\\"')
        docker("build", "--tag", tag, "-", stdin=f'FROM {SERVER_IMAGE}\nCMD ["sh", "-c", "{script}"]\n')
        made.append(tag)
        return tag

    yield make
    for tag in made:
        docker("rmi", "--force", tag)


@pytest.fixture(scope="session")
def ailing(images: None) -> Iterator[str]:
    """The image of the sample replica with a health check each second, which fails if there is `/tmp/ill`."""
    tag = f"lbtest-{uuid.uuid4().hex[:8]}"
    check = "HEALTHCHECK --interval=1s --retries=1 CMD test ! -e /tmp/ill"
    docker("build", "--tag", tag, "-", stdin=f"FROM {SERVER_IMAGE}\n{check}\n")
    yield tag
    docker("rmi", "--force", tag)


@pytest.fixture
def own_image(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """The image that `up` adds to a project, in pure Python, because compiling takes minutes."""
    monkeypatch.setenv("LOADBALANCER_COMPILE", "0")
    build_own_image(tmp_path_factory)


@pytest.fixture
def project(own_image: None, tmp_path: Path) -> Iterator[UserProject]:
    made = UserProject(tmp_path)
    yield made
    made.remove()
