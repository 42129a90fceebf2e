"""Packs this installation as a source tree, so that a server can compile it for its own Python and CPU."""

import gzip
import hashlib
import io
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import loadbalancer
from loadbalancer.bundled import PACKAGES_FOLDER, PROGRAMS
from loadbalancer.cli.errors import CommandError

BUILD_FILES = (
    *("Dockerfile.lb", "docker-entrypoint.sh", "hatch_build.py", "LICENSE", "pyproject.toml", "README.md"),
    *("requirements/runtime.lock", "requirements/compile.lock", "requirements/uv.lock"),
)
"""`hatch_build.py` puts these files of a checkout into the wheel."""

_SKIPPED_FOLDERS = ("loadbalancer/_bundled/", "analysis/chaos/", "analysis/harness/", "analysis/results/")
_COMPILED_SUFFIXES = (".pyc", ".pyd", ".so")


@dataclass(frozen=True, slots=True)
class Release:
    """What a server installs.

    Args:
        name: The version with a digest, which changes with the sources.
        is_compiled: Whether a server should compile it, if it can.
        archive: The source tree, as a compressed tar archive.
    """

    name: str
    is_compiled: bool
    archive: bytes = field(repr=False)


def pack_release(*, is_compiled: bool) -> Release:
    """Return the release of the running program, or raise `CommandError` if files are missing."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, path in sorted(_find_sources()):
            try:
                content = path.read_bytes()
            except OSError as error:
                raise CommandError(
                    f"this installation cannot set up a server ({path}: {error.strerror}); install the "
                    "package with pip or pipx"
                ) from None
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    sources = buffer.getvalue()
    digest = hashlib.sha256(sources).hexdigest()[:12]
    version = loadbalancer.__version__.partition("+")[0]
    return Release(f"{version}-{digest}", is_compiled, gzip.compress(sources, compresslevel=3))


def _find_sources() -> Iterator[tuple[str, Path]]:
    """Yield the name in a checkout and the actual path of each file."""
    package = Path(loadbalancer.__file__).parent
    installed = package / "_bundled" / "image"
    for name in BUILD_FILES:
        yield name, (installed if installed.is_dir() else package.parent) / name
    for folder in (package, *(Path(PACKAGES_FOLDER, program) for program in PROGRAMS)):
        for path in folder.rglob("*"):
            name = path.relative_to(folder.parent).as_posix()
            is_skipped = (
                name.startswith(_SKIPPED_FOLDERS) or name.endswith(_COMPILED_SUFFIXES) or "/." in name
            )
            if not is_skipped and path.is_file():
                yield name, path
