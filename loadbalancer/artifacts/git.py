"""Runs Git. Every command in a project imports this module, so it imports little."""

import os
import subprocess
from contextlib import suppress
from pathlib import Path

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import BadRequestError

GIT_TIMEOUT_SECONDS = 120.0

_GIT_HOOK_VARIABLES = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE")
"""Variables that Git sets for its hooks. If inherited, they would point Git at the wrong repository."""


def query_git(folder: Path, *args: str) -> str:
    """Return the output of a Git command, or an empty string if it fails, as it does outside a repository."""
    with suppress(BadRequestError, OSError):
        return os.fsdecode(run_git(folder, *args))
    return ""


def run_git(folder: Path, *args: str) -> bytes:
    """Run Git and return its standard output.

    Raises:
        BadRequestError: Git failed. The upload must not continue without Git, because ignored files may
            contain secrets.
    """
    argv = ["git", *args]
    environ = {name: value for name, value in os.environ.items() if name not in _GIT_HOOK_VARIABLES}

    try:
        result = subprocess.run(
            argv, cwd=folder, env=environ, capture_output=True, timeout=GIT_TIMEOUT_SECONDS
        )
    except FileNotFoundError:
        reason, code = "it is not installed", ErrorCode.GIT_NOT_INSTALLED
    except subprocess.TimeoutExpired:
        reason, code = f"no response within {GIT_TIMEOUT_SECONDS:g} s", ErrorCode.GIT_TIMEOUT
    else:
        if result.returncode == 0 or (result.returncode == 1 and not result.stderr):  # 1 means no match.
            return result.stdout
        reason, code = " ".join(result.stderr.decode(errors="replace").split()), ErrorCode.GIT_ERROR

    raise BadRequestError(f"cannot run Git to find the ignored files of {folder}: {reason}", code=code)
