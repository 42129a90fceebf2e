"""Builds the images that all pytest processes share.

Each is built only once, because a second build would move its tag while other tests use it.
"""

import fcntl
import os
import subprocess
from collections.abc import Callable

import pytest

from loadbalancer.cli.compose.reading.image import ensure_image
from tests.support.docker.engine import ROOT


def build_sample_images(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Build both images of `docker-compose.yml`."""

    def build() -> None:
        compose = ["docker", "compose", "--project-directory", str(ROOT), "build"]
        done = subprocess.run(compose, capture_output=True, text=True, timeout=600)
        assert done.returncode == 0, done.stderr[-5000:]

    if not os.environ.get("TEST_PREBUILT_IMAGES"):
        _run_once(tmp_path_factory, "images", build)


def build_own_image(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Build the image that `up` adds to a Compose project."""
    _run_once(tmp_path_factory, "own-image", lambda: ensure_image(None))


def _run_once(tmp_path_factory: pytest.TempPathFactory, name: str, build: Callable[[], object]) -> None:
    run = os.environ.get("PYTEST_XDIST_TESTRUNUID", str(os.getpid()))
    with open(tmp_path_factory.getbasetemp().parent / f"{name}-{run}", "a+") as marker:
        fcntl.flock(marker, fcntl.LOCK_EX)
        if not os.fstat(marker.fileno()).st_size:
            build()
            marker.write("done")
