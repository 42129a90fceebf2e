"""Downloads Pyodide (Python for the browser) into the user's cache.

If npm is installed, it downloads Pyodide's package, so that its proxy, mirror and authentication settings
apply. Otherwise the same files come from a CDN. Every download must have its pinned checksum.
"""

import hashlib
import os
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Mapping
from http.client import HTTPException
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

PYODIDE_VERSION = "314.0.8"
PYODIDE_ARCHIVE = f"pyodide-{PYODIDE_VERSION}.tgz"
PYODIDE_SHA512 = (
    "ef85aad645ce0be08213301fc6e4403bbd359c070230b8dff0daf0bd6a6ef12e"
    "35755317c1798b434e5d601f85e1ee3a01d9c6a34a2aed81d2554a47b286ab2d"
)
PYODIDE_FILES = {
    "pyodide.mjs": "1bb8cc14f9405aaa7cd4e00c12edd0a8539de9cc026618d6ee5a9663f367dc70",
    "pyodide.asm.mjs": "22514b8be6980e28a02c8b1d6387ce8dfe666fc4edf8d547cff5dce29ff4d972",
    "pyodide.asm.wasm": "e14d49ceca9b4a0e274ea918f3a898de2d3880b6e5573a6cfe1a2267ecc70329",
    "python_stdlib.zip": "2bd3394a145bfbbe5bbc9d9d6ab9136abbb986c6fef6c142b3a2962227aa5c28",
    "pyodide-lock.json": "5dc2fc119108bc148c7457dc86e7675b5c87e1cafd420b9c34c1eaef7b36c010",
}
"""The files that the web page needs, each with its SHA-256 checksum."""

CDN_URL = f"https://cdn.jsdelivr.net/npm/pyodide@{PYODIDE_VERSION}"
DOWNLOAD_TIMEOUT_SECONDS = 30.0


class PyodideUnavailableError(Exception):
    """Pyodide could not be obtained. The message gives the cause and the fix."""


def user_cache_dir(system: str, environment: Mapping[str, str]) -> Path:
    """Return the user's cache directory. `system` is a value of `sys.platform`."""
    default = {"win32": environment.get("LOCALAPPDATA", "~"), "darwin": "~/Library/Caches"}.get(
        system, "~/.cache"
    )
    return Path(environment.get("XDG_CACHE_HOME") or default).expanduser() / "loadbalancer"


def unpack_pyodide(folder: Path) -> None:
    """Put the Pyodide files into a directory, and download them first unless they are cached.

    Raises:
        PyodideUnavailableError: The files could not be obtained.
    """
    cache = user_cache_dir(sys.platform, os.environ)
    cache.mkdir(parents=True, exist_ok=True)
    archive = cache / PYODIDE_ARCHIVE
    if _has_valid_checksum(archive):
        _extract(archive, folder)
    elif npm := shutil.which("npm"):
        _download_archive(npm, archive)
        _extract(archive, folder)
    else:
        for name in PYODIDE_FILES:
            shutil.copyfile(_ensure_file(name, cache), folder / name)


def _extract(archive: Path, folder: Path) -> None:
    with tarfile.open(archive) as package:
        for name in PYODIDE_FILES:
            member = package.extractfile(f"package/{name}")
            if member is None:
                raise PyodideUnavailableError(f"{name} is missing in {PYODIDE_ARCHIVE}")
            with member, (folder / name).open("wb") as out:
                shutil.copyfileobj(member, out)


def _has_valid_checksum(archive: Path) -> bool:
    return archive.is_file() and hashlib.sha512(archive.read_bytes()).hexdigest() == PYODIDE_SHA512


def _download_archive(npm: str, archive: Path) -> None:
    print(f"Downloading {archive}", file=sys.stderr)
    destination = str(archive.parent)
    process = subprocess.run(
        [npm, "pack", f"pyodide@{PYODIDE_VERSION}", "--loglevel=error", "--pack-destination", destination],
        capture_output=True,
        text=True,
        errors="replace",
    )

    if process.returncode:
        reason = (process.stderr.splitlines() or ["no reason"])[0].removeprefix("npm error ")
        raise _make_download_error(f"npm cannot download it ({reason})", archive.parent)
    if not _has_valid_checksum(archive):
        raise PyodideUnavailableError(f"{archive} has the wrong checksum. Delete it, and try again.")


def _ensure_file(name: str, cache: Path) -> Path:
    """Return a cached file, after downloading it from the CDN if it is missing or has the wrong checksum."""
    path = cache / f"pyodide-{PYODIDE_VERSION}" / name
    if path.is_file() and hashlib.sha256(path.read_bytes()).hexdigest() == PYODIDE_FILES[name]:
        return path

    url = f"{CDN_URL}/{name}"
    print(f"Downloading {url}", file=sys.stderr)
    try:
        with urlopen(url, timeout=DOWNLOAD_TIMEOUT_SECONDS) as response:  # noqa: S310 (the URL is fixed)
            content = response.read()
    except (OSError, HTTPException) as error:
        if isinstance(error, HTTPError):
            error.close()
        raise _make_download_error(f"The download of {name} has failed ({error})", cache) from None
    if hashlib.sha256(content).hexdigest() != PYODIDE_FILES[name]:
        raise _make_download_error(f"The download of {name} has the wrong checksum", cache)

    path.parent.mkdir(exist_ok=True)
    path.write_bytes(content)
    return path


def _make_download_error(failure: str, cache: Path) -> PyodideUnavailableError:
    return PyodideUnavailableError(
        f"The page needs Pyodide once. {failure}. Is there a network? Otherwise get {PYODIDE_ARCHIVE} with "
        f"`npm pack pyodide@{PYODIDE_VERSION}` on another machine, and put the file into {cache}."
    )
