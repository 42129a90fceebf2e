"""Gives a new version folder the installed packages of the running one, if its build would install the same.

The package managers have caches, but they still unpack or compile every package for each new folder. So the
directory `.venv` or `node_modules` is taken over before the build, and gets an empty file `.reused`. A build
command asks for this by naming that file, and skips its installation if the file exists. Any other command
finds no such directory, because `uv venv` or a patch would fail on it.

After a build, the file `NAME.dependencies` beside the folder has a fingerprint of each directory's inputs.

A virtual environment shares its packages with the running one through hard links. That is safe because pip,
uv and Python's bytecode cache replace files, and never write into them. Build tools do write into the files
of `node_modules`, so that directory is copied.
"""

import hashlib
import json
import os
import re
import shutil
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from loadbalancer.api.defaults import REUSED_MARKER
from loadbalancer.artifacts.folders.store import FolderStore
from loadbalancer.util import private_files

VENV = ".venv"
NODE_MODULES = "node_modules"

_INPUT_FILES = {
    VENV: (
        *("requirements.txt", "pyproject.toml", ".python-version", "uv.lock", "uv.toml"),
        *("poetry.lock", "poetry.toml", "Pipfile", "Pipfile.lock"),
    ),
    NODE_MODULES: (
        *("package.json", "package-lock.json", "npm-shrinkwrap.json", ".npmrc"),
        *("yarn.lock", ".yarnrc", ".yarnrc.yml", "pnpm-lock.yaml"),
    ),
}

_SLOW_INSTALLERS = {
    VENV: re.compile(r"(?<!uv )\b(pip3?|poetry|pipenv) install\b"),
    NODE_MODULES: re.compile(r"\b(npm ci|npm install|yarn install)\b"),
}

_INCLUDED_REQUIREMENTS = re.compile(
    r"""(?<![\w-])(?:-[Uqv]*[rc]\s*|--(?:requirement|constraint)s?[\s=]+)"""
    r"""(?=((?:"[^"]*"|'[^']*'|[^\s"')])*))"""
)
"""An option that names a requirements file. The match ends before its argument, which may have such an option
itself, as in `sh -c "pip install -r FILE"`.
"""

_PYTHON_INSTALLER = re.compile(r"\b(pip[\d.]*|install|uv (add|sync))\b")

_PROJECT_CODE = re.compile(rb'"(workspaces|(pre|post)?install|prepare)"\s*:|:\s*"(file:|link:|\.\.?/)')
"""The entries of a `package.json` with which an installation reads or runs the project's own files."""

_BUILD_CACHES = (".cache", ".tmp", ".vite")
"""What build tools keep in `node_modules` about the previous version's code."""

_MAX_SCRIPT_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class Build:
    """The build of a version folder.

    Args:
        folder: The name of the folder.
        env: The variables of its version.
        previous: The folder of the running version, or an empty string if there is none.
    """

    folder: str
    command: str
    env: Mapping[str, str]
    previous: str = ""


class DependencyReuse:
    """The installed packages of one build. All methods block, and may raise `OSError`."""

    def __init__(self, store: FolderStore, build: Build) -> None:
        self._store = store
        self._build = build
        self._folder = store.root / build.folder
        self._previous = store.root / build.previous
        self._fingerprints: dict[str, str] = {}

    def begin(self) -> None:
        """Take over the directories that the build asks for, if their inputs are unchanged."""
        recorded = self._read_previous_record()
        for name in _INPUT_FILES:
            if f"{name}/{REUSED_MARKER}" not in self._build.command:
                continue

            # A build that has failed may have changed the directory before it is repeated.
            target = self._folder / name
            if (target / REUSED_MARKER).exists() and not target.is_symlink():
                shutil.rmtree(target)

            fingerprint = self._fingerprints[name] = self._compute_fingerprint(name)
            if not fingerprint or recorded.get(name) != fingerprint or os.path.lexists(target):
                continue
            if _is_reusable(self._previous, name) and self._upload_has_changed():
                self._take_over(name)

    def finish(self) -> list[str]:
        """Record a build that has succeeded.

        Returns:
            The directories that it installs slowly, although it could reuse them. A directory is returned
            only for the first of several successive versions.
        """
        installed = [name for name in _INPUT_FILES if (self._folder / name).is_dir()]
        if not installed:
            return []

        record = {name: self._fingerprints.get(name, "") for name in installed}
        path = self._store.get_dependencies_path(self._build.folder)
        private_files.write_atomically(path, json.dumps(record).encode())

        known = {*self._fingerprints, *self._read_previous_record()}
        slow = [name for name in installed if _SLOW_INSTALLERS[name].search(self._build.command)]
        return [name for name in slow if name not in known and _is_reusable(self._folder, name)]

    def _read_previous_record(self) -> dict[str, str]:
        if self._build.previous:
            with suppress(FileNotFoundError, ValueError):
                return dict(json.loads(self._store.get_dependencies_path(self._build.previous).read_bytes()))
        return {}

    def _upload_has_changed(self) -> bool:
        # A user who uploads the same files again wants to fix the installation, and not to keep it.
        old, new = (
            {(entry.path, entry.digest) for entry in self._store.read_entries(folder)}
            for folder in (self._build.previous, self._build.folder)
        )
        return old != new

    def _compute_fingerprint(self, name: str) -> str:
        """Return a digest of what decides the contents of a directory, or "" if some of that is unknown."""
        # The scripts of a state directory that has moved contain a path that `_relocate_venv` does not know.
        inputs: list[object] = [str(self._store.root), self._build.command, sorted(self._build.env.items())]

        files = [self._folder / file for file in _INPUT_FILES[name]]
        if name == VENV:
            included = _list_included_requirements(self._folder, self._build.command)
            if included is None:
                return ""
            files += included
        elif node := shutil.which("node", path=self._build.env.get("PATH")):
            # A native module fits only the release of Node for which it was installed.
            status = os.stat(node)
            inputs += [status.st_size, status.st_mtime_ns]

        for file in files:
            inputs.append(hashlib.sha256(file.read_bytes()).hexdigest() if file.is_file() else None)
        return hashlib.sha256(json.dumps(inputs).encode()).hexdigest()

    def _take_over(self, name: str) -> None:
        """Give the folder a directory of the previous one. If that fails, the build installs it instead."""
        source, target = self._previous / name, self._folder / name
        skipped = (REUSED_MARKER, *_BUILD_CACHES)

        # The directory gets its name last, so that an interruption cannot leave a part of it to a build.
        partial = self._folder / f"{name}.partial"
        try:
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir()

            # In a thread, each of many thousand calls would compete with the proxy for the interpreter.
            children = [child for child in source.iterdir() if child.name not in skipped]
            copy = ["cp", "-al" if name == VENV else "-a"]
            subprocess.run([*copy, *children, partial], check=True, capture_output=True)

            if name == VENV:
                _relocate_venv(partial, self._previous, self._folder)
            (partial / REUSED_MARKER).touch()
            partial.rename(target)
        except (OSError, subprocess.CalledProcessError):
            shutil.rmtree(partial, ignore_errors=True)


def _list_included_requirements(folder: Path, command: str) -> list[Path] | None:
    """Return the files that a command passes to pip, and those that they include in turn.

    Return None if an argument is no file of the folder, such as a URL or a path with a variable. Nothing then
    shows whether the requirements have changed.
    """
    pending = []
    for step in re.split(r"[;&|\n]", command.replace("\\\n", "")):
        # Other programs have the same options, as in `sh -c` and `rm -r`. Their argument need not be a file.
        pending += [file for file in _list_option_paths(folder, step) if os.path.isfile(file)]
        if installer := _PYTHON_INSTALLER.search(step):
            pending += _list_option_paths(folder, step[installer.end() :])

            # `uv pip sync` takes its requirements files without an option.
            words = re.findall(r"[^\s\"'()]+", step[installer.end() :])
            pending += [folder / word for word in words if os.path.isfile(folder / word)]

    files: list[Path] = []
    while pending:
        file = Path(os.path.realpath(pending.pop()))
        if not os.path.isfile(file):
            return None

        if file not in files:
            files.append(file)

            # PowerShell writes such files in UTF-16, which pip accepts.
            text = file.read_bytes().replace(b"\0", b"").decode(errors="ignore")
            text = re.sub(r"(?m)(^|\s)#.*", "", text).replace("\\\n", "")
            pending += _list_option_paths(file.parent, text)
    return files


def _list_option_paths(directory: Path, text: str) -> list[Path]:
    """Return the arguments of `-r` and `-c` without their quotes, as paths that start at `directory`."""
    return [directory / re.sub("[\"']", "", word) for word in _INCLUDED_REQUIREMENTS.findall(text)]


def _is_reusable(folder: Path, name: str) -> bool:
    """Return whether an installed directory still works, and has nothing from the project's own code."""
    directory = folder / name
    if directory.is_symlink() or not directory.is_dir():
        return False

    if name == VENV:
        origins = directory.glob("lib/*/site-packages/*.dist-info/direct_url.json")
        has_local_package = any(b"file://" in origin.read_bytes() for origin in origins)
        return (directory / "bin/python").exists() and not has_local_package

    package = folder / "package.json"
    if not package.is_file() or _PROJECT_CODE.search(package.read_bytes()):
        return False

    # An installation compiles the project's own addon, and Prisma generates a client from its schema. pnpm
    # writes the folder's path into its scripts, and already shares its packages.
    others = (folder / "binding.gyp", directory / ".prisma", directory / ".pnpm")
    return not any(path.exists() for path in others)


def _relocate_venv(venv: Path, old: Path, new: Path) -> None:
    """Give a linked virtual environment its own scripts, which name the folder `new` in place of `old`."""
    for pattern in ("*", "bin/*", "lib/*/site-packages/*.pth"):
        for file in list(venv.glob(pattern)):
            if file.is_symlink() or not file.is_file() or file.stat().st_size > _MAX_SCRIPT_BYTES:
                continue

            contents, mode = file.read_bytes(), file.stat().st_mode
            if b"\0" not in contents:
                file.unlink()
                file.write_bytes(contents.replace(os.fsencode(old), os.fsencode(new)))
                file.chmod(mode)
