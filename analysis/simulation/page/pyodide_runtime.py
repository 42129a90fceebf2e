"""Downloads Pyodide (Python for the browser) from the npm registry into the user's cache.

The download uses the npm client so that its proxy, mirror and authentication settings apply.
"""

import hashlib
import os
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Mapping
from pathlib import Path

PYODIDE_ARCHIVE = "pyodide-314.0.8.tgz"
PYODIDE_SHA512 = (
    "ef85aad645ce0be08213301fc6e4403bbd359c070230b8dff0daf0bd6a6ef12e"
    "35755317c1798b434e5d601f85e1ee3a01d9c6a34a2aed81d2554a47b286ab2d"
)
PYODIDE_FILES = (
    "pyodide.mjs",
    "pyodide.asm.mjs",
    "pyodide.asm.wasm",
    "python_stdlib.zip",
    "pyodide-lock.json",
)
"""The archive members that the web page needs."""


class PyodideUnavailableError(Exception):
    """Pyodide could not be obtained. The message gives the cause and the fix."""


def user_cache_dir(system: str, environment: Mapping[str, str]) -> Path:
    """Return the user's cache directory. `system` is a value of `sys.platform`."""
    default = {"win32": environment.get("LOCALAPPDATA", "~"), "darwin": "~/Library/Caches"}.get(
        system, "~/.cache"
    )
    return Path(environment.get("XDG_CACHE_HOME") or default).expanduser() / "loadbalancer"


def unpack_pyodide(folder: Path) -> None:
    """Extract the Pyodide files into a directory.

    Raises:
        PyodideUnavailableError: The archive could not be obtained or is incomplete.
    """
    with tarfile.open(_ensure_archive()) as package:
        for name in PYODIDE_FILES:
            member = package.extractfile(f"package/{name}")
            if member is None:
                raise PyodideUnavailableError(f"{name} is missing in {PYODIDE_ARCHIVE}")
            with member, (folder / name).open("wb") as out:
                shutil.copyfileobj(member, out)


def _ensure_archive() -> Path:
    """Return the cached archive, downloading it if it is missing or has the wrong checksum."""
    path = user_cache_dir(sys.platform, os.environ) / PYODIDE_ARCHIVE
    if not _has_valid_checksum(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        _download(path.parent)
        if not _has_valid_checksum(path):
            raise PyodideUnavailableError(f"{path} has the wrong checksum. Delete it, and try again.")
    return path


def _has_valid_checksum(path: Path) -> bool:
    return path.is_file() and hashlib.sha512(path.read_bytes()).hexdigest() == PYODIDE_SHA512


def _download(folder: Path) -> None:
    """Download the archive into a directory with `npm pack`."""
    hint = f"The page needs {PYODIDE_ARCHIVE} once, from the npm registry."
    npm = shutil.which("npm")
    if npm is None:
        raise PyodideUnavailableError(
            f"{hint} Install Node.js, which has npm, or put the file into {folder} yourself."
        )
    name, _, version = PYODIDE_ARCHIVE.removesuffix(".tgz").partition("-")
    process = subprocess.run(
        [npm, "pack", f"{name}@{version}", "--loglevel=error", "--pack-destination", str(folder)],
        capture_output=True,
        text=True,
        cwd=folder,
    )
    if process.returncode:
        reason = (process.stderr.splitlines() or ["no reason"])[0].removeprefix("npm error ")
        raise PyodideUnavailableError(
            f"{hint} npm cannot download it ({reason}). Is there a network? "
            f"Otherwise put the file into {folder}."
        )
