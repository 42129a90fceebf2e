"""The Django tutorial of each release works with the current program, in its variant without Docker."""

import os
import shutil
from pathlib import Path

import pytest

from tests.support.released_tests import TUTORIAL_TESTS, run_released_test


@pytest.mark.long
@pytest.mark.timeout(1500)
@pytest.mark.skipif(
    not (os.environ.get("TEST_DATABASE_URL") and all(map(shutil.which, ("uv", "psql", "redis-server")))),
    reason="needs uv, psql, redis-server and TEST_DATABASE_URL",
)
@pytest.mark.parametrize("commit", TUTORIAL_TESTS["without Docker"])
def test_released_tutorial_works_without_docker(tmp_path: Path, commit: str) -> None:
    run_released_test(commit, TUTORIAL_TESTS["without Docker"][commit], tmp_path)
