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

WITH_MIDDLEWARE = "dea37d5"
"""1.0.1, the first release with middleware and HTTP/3."""

WITH_HEARTBEAT_PORT = "539ac3c0"
"""1.12.0, the first release with `heartbeat-port`."""

WITH_ROUTE_TABLES = "ebfec980"
"""1.13.0, the first release with route tables."""

BEFORE_2_0 = "478378cb"
"""1.14.0, the last release that stored format 2."""

RECENT_RELEASES = (WITH_ROUTE_TABLES, BEFORE_2_0)
"""The releases whose links into the manual must still work. Append the commit of each new release."""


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
