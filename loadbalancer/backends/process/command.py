"""Builds the command line of a process replica, for either the user's program or a bundled sample service.

`python -m server` can mean the sample service or a user's module named `server`. The user's module is run if
the `python` in the command can find one. Otherwise the load balancer's interpreter runs the sample, because
another interpreter may lack the sample and its dependencies.
"""

import asyncio
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from loadbalancer import bundled
from loadbalancer.backends.process.package_managers import UV_DEFAULTS

_PYTHON_PATTERN = re.compile(r"python[0-9.]*")
_PROBE_TIMEOUT_SECONDS = 10.0

_PROBE_SCRIPT = Path(__file__).with_name("find_server.py").read_text(encoding="utf-8")


def build_folder_env(folder: Path | None, environ: dict[str, str]) -> dict[str, str]:
    """Return `environ` adjusted for a process that runs in an uploaded folder: `PWD` is the folder, its
    `.venv/bin` is first on the PATH, and uv has safe defaults. If `folder` is None, return it unchanged.
    """
    if folder is None:
        return environ

    others = {name: value for name, value in environ.items() if name != "VIRTUAL_ENV"}
    search_path = f"{folder}/.venv/bin:{environ.get('PATH', os.defpath)}"
    return UV_DEFAULTS | others | {"PWD": str(folder), "PATH": search_path}


async def build_argv(command: str, environ: Mapping[str, str], folder: Path | None = None) -> list[str]:
    """Return the argument list of a command. A sample service runs in the load balancer's interpreter.

    Args:
        command: The command line, split with shell rules, or an empty string for the sample replica.
        environ: The environment in which the command will run.
        folder: The working directory, or None for the current one.
    """
    argv = shlex.split(command)
    try:
        is_sample = not argv or (
            argv[1:3] == ["-m", "server"]
            and _PYTHON_PATTERN.fullmatch(argv[0]) is not None
            and await asyncio.to_thread(_find_user_server_module, argv[0], environ, folder) is None
        )
    except subprocess.TimeoutExpired:
        is_sample = True  # The interpreter is broken.

    return [sys.executable, "-P", bundled.__file__, "server", *argv[3:]] if is_sample else argv


def is_sample_module(environ: Mapping[str, str]) -> bool:
    """Return whether `python -m server` runs the samples: the bundled ones, or those of any clone.

    Raises:
        subprocess.TimeoutExpired: The interpreter has not told in time.
    """
    found = _find_user_server_module("python", environ, None)
    return found is None or (found.parent.parent / "loadbalancer" / "bundled.py").exists()


def _find_user_server_module(python: str, environ: Mapping[str, str], folder: Path | None) -> Path | None:
    """Return the file of the `server` module that an interpreter finds, unless that is the bundled one."""
    try:
        probe = subprocess.run(
            [python, "-c", _PROBE_SCRIPT],
            env=environ,
            cwd=folder,
            capture_output=True,
            text=True,
            timeout=_PROBE_TIMEOUT_SECONDS,
        )
    except OSError:
        return None  # The interpreter is missing.
    found = probe.stdout.strip()
    own = os.path.join(bundled.PACKAGES_FOLDER, "server", "__main__.py")
    return Path(found) if found and os.path.realpath(found) != os.path.realpath(own) else None
