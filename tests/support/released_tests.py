"""Runs a test of an earlier release against the current program.

Some tests follow a tutorial step by step, and read its commands from the manual. Each release has its own
steps, so its own test is the best description of what a reader of that release has typed.
"""

import os
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

from tests.support.releases import (
    BEFORE_GLOBAL_STATE,
    WITH_BACKUPS,
    WITH_CRASH_SUSPECTS,
    WITH_DATA_BACKUPS,
    WITH_GRID,
    WITH_HEARTBEAT_PORT,
    WITH_HEDGING,
    WITH_LIVE_BACKUPS,
    WITH_MEMORY_RESTARTS,
    WITH_MIDDLEWARE,
    WITH_POLICY_FILES,
    WITH_PROBATION,
    WITH_PROCESS_TYPES,
    WITH_PROJECTS,
    WITH_ROUTE_TABLES,
    WITH_WHOLE_CHANGES,
    extract_release,
)

TUTORIAL_TESTS = {
    "with Docker": {
        BEFORE_GLOBAL_STATE: "tests/docker/test_worked_project.py",
        WITH_MIDDLEWARE: "tests/docker/test_worked_project.py",
        WITH_PROCESS_TYPES: "tests/docker/test_django_tutorial.py",
        WITH_PROJECTS: "tests/docker/test_django_tutorial.py",
        WITH_BACKUPS: "tests/docker/test_django_tutorial.py",
        WITH_WHOLE_CHANGES: "tests/docker/test_django_tutorial.py",
        WITH_DATA_BACKUPS: "tests/docker/test_django_tutorial.py",
        WITH_LIVE_BACKUPS: "tests/docker/test_django_tutorial.py",
        WITH_PROBATION: "tests/docker/test_django_tutorial.py",
        WITH_HEDGING: "tests/docker/test_django_tutorial.py",
        WITH_POLICY_FILES: "tests/docker/test_django_tutorial.py",
        WITH_GRID: "tests/docker/test_django_tutorial.py",
        WITH_MEMORY_RESTARTS: "tests/docker/test_django_tutorial.py",
        WITH_CRASH_SUSPECTS: "tests/docker/test_django_tutorial.py",
        WITH_HEARTBEAT_PORT: "tests/docker/test_django_tutorial.py",
        WITH_ROUTE_TABLES: "tests/docker/test_django_tutorial.py",
    },
    "without Docker": {
        WITH_PROCESS_TYPES: "tests/extended/test_django_tutorial.py",
        WITH_PROJECTS: "tests/extended/test_django_tutorial.py",
        WITH_BACKUPS: "tests/e2e/guides/test_django_tutorial.py",
        WITH_WHOLE_CHANGES: "tests/e2e/guides/test_django_tutorial.py",
        WITH_DATA_BACKUPS: "tests/e2e/guides/test_django_tutorial.py",
        WITH_LIVE_BACKUPS: "tests/e2e/guides/test_django_tutorial.py",
        WITH_PROBATION: "tests/e2e/guides/test_django_tutorial.py",
        WITH_HEDGING: "tests/e2e/guides/test_django_tutorial.py",
        WITH_POLICY_FILES: "tests/e2e/guides/test_django_tutorial.py",
        WITH_GRID: "tests/e2e/guides/test_django_tutorial.py",
        WITH_MEMORY_RESTARTS: "tests/e2e/guides/test_django_tutorial.py",
        WITH_CRASH_SUSPECTS: "tests/e2e/guides/test_django_tutorial.py",
        WITH_HEARTBEAT_PORT: "tests/e2e/guides/test_django_tutorial.py",
        WITH_ROUTE_TABLES: "tests/e2e/guides/test_django_tutorial.py",
    },
}
"""For each variant of the Django tutorial, the test file of each release that has that variant."""

HARNESS = """
from analysis.harness.load_balancer import PYTHON, eventually, free_port, quote_path, request
"""
"""Replaces `tests/harness.py` of the releases before 1.2.0, which imports internal names of its release."""

COMPOSE_FILE = "services: {lb: {image: loadbalancer}}"
"""The Docker tests first build the images of their Compose file. This one leaves the current images alone."""


def run_released_test(commit: str, path: str, folder: Path) -> None:
    """Run a test file of a release with the release's manual. It must have tests, and all must pass."""
    release = extract_release(commit, folder / "release", ("tests", "docs"))
    (release / "tests/conftest.py").unlink()
    (release / "tests/harness.py").write_text(HARNESS)
    (release / "compose.yaml").write_text(COMPOSE_FILE)

    # The cleanup of releases 1.0.0 and 1.0.1 counts the volumes that hold the state, which are internal. The
    # current program keeps a fallback copy beside the primary one.
    fixtures = release / "tests/docker/conftest.py"
    fixtures.write_text(fixtures.read_text().replace("assert len(kept) <= 1", "assert len(kept) <= 2"))

    # The options of this run are defined by the current `conftest.py`, so the release would reject them.
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    report = folder / "report.xml"
    options = [f"--basetemp={folder / 'tmp'}", f"--junit-xml={report}", "-ra", "--disable-warnings"]
    argv = [sys.executable, "-m", "pytest", *options, path]
    result = subprocess.run(argv, cwd=release, env=env, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    assert ElementTree.parse(report).find(".//skipped") is None, result.stdout
