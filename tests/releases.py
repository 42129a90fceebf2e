"""The code of earlier releases, from the history of this clone."""

import subprocess
import tarfile
from io import BytesIO
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent

BEFORE_1_0 = "4f5ee20"
"""The last commit that kept its deployments in containers which are never started."""

BEFORE_ONE_PLAN = "00453e4"
"""The last commit that kept each service, but not which services there are."""

FIRST = "6762202"
"""The first state that people used: without deployments."""


def tagged() -> list[str]:
    """Return the tags of all releases in this clone, the oldest first: each is a promise for the next one."""
    command = ["git", "-C", str(ROOT), "tag", "--list", "v*", "--sort=version:refname"]
    return subprocess.run(command, capture_output=True, text=True).stdout.split()


def unpack(commit: str, folder: Path) -> Path:
    """Write the packages of a release into a folder, and return it; skip the test if the clone is shallow."""
    packed = subprocess.run(
        ["git", "-C", ROOT, "archive", commit, "loadbalancer", "server"], capture_output=True
    )
    if packed.returncode:
        pytest.skip(f"this clone has no commit {commit}")
    with tarfile.open(fileobj=BytesIO(packed.stdout)) as archive:
        archive.extractall(folder, filter="data")
    return folder
