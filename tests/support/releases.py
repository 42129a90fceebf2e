"""The code of earlier releases, from the history of this clone."""

import os
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Sequence
from io import BytesIO
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

BYTECODE_FOLDER = ROOT / "build" / "release-bytecode"
PACKAGES = ("loadbalancer", "server", "analysis")

BEFORE_1_0 = "4f5ee20"
"""0.2.0, the last release that stored its deployments in containers that are never started."""

BEFORE_GLOBAL_STATE = "00453e4"
"""1.0.0, the last release that stored the state of each service, but not the list of services."""

FIRST_RELEASE = "6762202"
"""0.1.0, the first release. It has no deployments."""

WITH_MIDDLEWARE = "dea37d5"
"""1.0.1, the first release with middleware and HTTP/3."""

WITH_PROCESS_TYPES = "6d56b850"
"""1.0.2, the first release with process types, cron jobs and static files."""

WITH_PROJECTS = "5d67778d"
"""1.1.0, the first release with `up` and hot restarts."""

WITH_BACKUPS = "f959da8e"
"""1.2.0, the first release with `backup` and buffering."""

WITH_WHOLE_CHANGES = "3c7e2cc3"
"""1.3.0, the first release in which a change to several services happens whole or not at all."""

WITH_DATA_BACKUPS = "55fbeba0"
"""1.4.0, the first release whose backups contain data. It leaves running databases out."""

WITH_LIVE_BACKUPS = "c8a0b595"
"""1.5.0, the first release whose backups contain running databases."""

WITH_PROBATION = "5a082d78"
"""1.6.0, the first release that restarts stuck replicas."""

WITH_HEDGING = "b4bce98e"
"""1.7.0, the first release with `hedge-after`."""

WITH_POLICY_FILES = "565fcb13"
"""1.8.0, the first release with policy files and weight 0."""

WITH_GRID = "bcea5158"
"""1.9.0, the first release with `make grid`."""

WITH_MEMORY_RESTARTS = "e347dd27"
"""1.10.0, the first release with `max-memory-restart`."""

WITH_CRASH_SUSPECTS = "6b2f7381"
"""1.11.0, the first release that names a request that may crash its replica."""

WITH_HEARTBEAT_PORT = "539ac3c0"
"""1.12.0, the first release with `heartbeat-port`."""

WITH_ROUTE_TABLES = "ebfec980"
"""1.13.0, the first release with route tables."""

BEFORE_2_0 = "478378cb"
"""1.14.0, the last release that stored format 2."""

WITH_HOT_RESTART = (
    WITH_PROJECTS,
    WITH_BACKUPS,
    WITH_WHOLE_CHANGES,
    WITH_DATA_BACKUPS,
    WITH_LIVE_BACKUPS,
    WITH_PROBATION,
    WITH_HEDGING,
    WITH_POLICY_FILES,
    WITH_GRID,
    WITH_MEMORY_RESTARTS,
    WITH_CRASH_SUSPECTS,
    WITH_HEARTBEAT_PORT,
    WITH_ROUTE_TABLES,
    BEFORE_2_0,
)
"""The releases that a hot restart can replace, oldest first. Append the commit of each new release."""

WITH_SERVICES = (BEFORE_GLOBAL_STATE, WITH_MIDDLEWARE, WITH_PROCESS_TYPES, *WITH_HOT_RESTART)
"""The releases that run several services, oldest first."""


RELEASES = (FIRST_RELEASE, BEFORE_1_0, *WITH_SERVICES)
"""All releases, oldest first."""


def list_releases_since(commit: str) -> tuple[str, ...]:
    """Return a release and all later ones, oldest first."""
    return RELEASES[RELEASES.index(commit) :]


def sample_releases(commits: Sequence[str], *values: object) -> list[object]:
    """Return a test case for each release, with `values` as its further parameters.

    CI runs the oldest release, which differs most from the current code, and the latest, which most users
    upgrade from. The releases in between are marked `long`, so a new release does not make CI slower.
    """
    in_ci = (commits[0], commits[-1])
    return [
        pytest.param(commit, *values, marks=() if commit in in_ci else pytest.mark.long) for commit in commits
    ]


def extract_release(commit: str, folder: Path, paths: tuple[str, ...] = ("loadbalancer", "server")) -> Path:
    """Write files of a release into a folder, and return the folder."""
    with _open_archive(commit, paths) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Python has it since 3.11.4.
        archive.extractall(folder)

    for package in PACKAGES:
        if package in paths:
            _share_bytecode(commit, folder, package)
    return folder


def _share_bytecode(commit: str, folder: Path, package: str) -> None:
    """Give all copies of a release the same bytecode cache, because compiling takes longer than most tests.

    Python checks each entry against the size and the time of its source, and Git gives every copy the time of
    the commit. A test may therefore still edit its own copy.
    """
    for directory in {source.parent for source in (folder / package).rglob("*.py")}:
        cache = BYTECODE_FOLDER / commit / directory.relative_to(folder) / "__pycache__"
        cache.mkdir(parents=True, exist_ok=True)

        link = directory / "__pycache__"
        if not link.exists():
            link.symlink_to(cache)


def read_release(commit: str, *paths: str) -> dict[str, str]:
    """Return the text of a release's files by their path. Each of `paths` may be a pattern."""
    texts = {}
    with _open_archive(commit, paths) as archive:
        for member in archive:
            if member.isfile() and (file := archive.extractfile(member)):
                texts[member.name] = file.read().decode()
    return texts


def _open_archive(commit: str, paths: Sequence[str]) -> tarfile.TarFile:
    """If the clone lacks the commit, the test is skipped, which counts as a failure in CI."""
    try:
        packed = subprocess.run(["git", "-C", ROOT, "archive", commit, *paths], capture_output=True)
    except FileNotFoundError:
        pytest.skip("Git is not installed")
    if packed.returncode:
        reason = packed.stderr.decode(errors="replace").strip()
        pytest.skip(f"commit {commit} cannot be read ({reason}); try `git fetch --unshallow`")
    return tarfile.open(fileobj=BytesIO(packed.stdout))


class Installation:
    """An installed release, which `upgrade` replaces with the current code at the same path, as pip does."""

    def __init__(self, commit: str, folder: Path) -> None:
        self._folder = extract_release(commit, folder)
        self.env = {"PYTHONPATH": str(folder), "PYTHONSAFEPATH": "1"}
        """The variables with which Python imports this installation instead of the working directory."""
        location = self._run_python("-c", "import loadbalancer; print(loadbalancer.__file__)")
        assert location.startswith(str(folder))

    def run(self, *arguments: str) -> str:
        """Run a `loadbalancer` command that must succeed, and return the output of both streams."""
        return self._run_python("-m", "loadbalancer", *arguments)

    def upgrade(self) -> None:
        for package in ("loadbalancer", "server"):
            shutil.rmtree(self._folder / package)
            (self._folder / package).symlink_to(ROOT / package)

    def _run_python(self, *arguments: str) -> str:
        argv = [sys.executable, *arguments]
        result = subprocess.run(argv, env=os.environ | self.env, capture_output=True, text=True)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout + result.stderr
