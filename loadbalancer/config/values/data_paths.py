"""The syntax of the values of `persist`, `disposable` and `renamed-from`. No I/O."""

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import PurePath, PurePosixPath
from typing import Self

FILE_PREFIX = "file:"
"""Declares that an entry of `persist` is a file, as a trailing slash declares a directory."""

_SECRET_FILE_NAME = re.compile(r"(.*[._-])?(key|secret|token|password|htpasswd|salt|env)", re.IGNORECASE)
"""The names that programs give to a file with a generated secret, such as `.secret_key`."""


@dataclass(frozen=True, slots=True)
class PersistentPath:
    """An entry of `persist`.

    Args:
        path: The path inside a version folder.
        is_directory: What the path becomes if it does not exist yet.
        is_declared: Whether the entry says so itself. Otherwise its name has decided.
    """

    path: PurePosixPath
    is_directory: bool
    is_declared: bool

    @classmethod
    def parse(cls, text: str) -> Self:
        path = PurePosixPath(text.removeprefix(FILE_PREFIX))
        if text.startswith(FILE_PREFIX):
            return cls(path, is_directory=False, is_declared=True)
        if text.endswith("/"):
            return cls(path, is_directory=True, is_declared=True)

        is_file = bool(path.suffix or _SECRET_FILE_NAME.fullmatch(path.name))
        return cls(path, is_directory=not is_file, is_declared=False)


def parse_paths(entries: Iterable[str]) -> list[PurePosixPath]:
    """Return the paths that entries of `persist` name."""
    return [PersistentPath.parse(entry).path for entry in entries]


def is_covered(path: PurePath, paths: Collection[PurePath]) -> bool:
    """Return whether `path` is one of `paths`, or lies inside one."""
    return any(path.is_relative_to(other) for other in paths)


def is_disposable(path: PurePath, patterns: Collection[str]) -> bool:
    """Return whether an entry of `disposable` matches `path`, or a directory that contains it."""
    for pattern in map(PurePosixPath, patterns):
        # A name such as `[id].png` also stands for itself.
        if path.is_relative_to(pattern):
            return True
        if any(fnmatchcase(str(part), str(pattern)) for part in (path, *path.parents[:-1])):
            return True
    return False


@dataclass(frozen=True, slots=True)
class FormerName:
    """The value of `renamed-from`: a service, and the project to which it belongs."""

    project: str
    service: str

    @classmethod
    def parse(cls, text: str, own_project: str = "") -> Self:
        project, separator, service = text.rpartition("/")
        return cls(project if separator else own_project, service.replace("_", "-"))

    def format(self, own_project: str) -> str:
        """Return the value as a service of `own_project` writes it."""
        if self.project == own_project:
            return self.service
        return f"{self.project}/{self.service}"
