"""Matches paths against patterns in the syntax of `.gitignore`, as Git does.

Git judges each name on a path by itself, and leaves a file out if it or a directory above it is ignored. In
`pathspec`, a pattern also matches everything below what it names, so `!*/` would bring back every file. Both
the patterns and the paths therefore get a suffix that no name can contain, which only a path's end matches.
"""

import re
from collections.abc import Iterable

from loadbalancer.util.lazy_imports import pathspec

_DIRECTORY_END, _FILE_END, _ANY_END = "\0d", "\0f", "\0?"


class IgnorePatterns:
    """The patterns of one `.gitignore`. Paths are relative to it, and those of directories end with a slash.

    Raises:
        ValueError: A pattern is invalid.
    """

    def __init__(self, lines: Iterable[str]) -> None:
        try:
            self._spec = pathspec.PathSpec.from_lines("gitignore", map(_anchor_end, lines))
        except re.error as error:
            raise ValueError(f"a pattern has a {error.msg}") from None

        self._covered_directories = {"": False}

    def check(self, path: str) -> bool | None:
        """Return whether the last pattern that matches the path itself ignores it, or None if none does."""
        end = _DIRECTORY_END if path.endswith("/") else _FILE_END
        return self._spec.check_file(path.removesuffix("/") + end).include

    def covers(self, path: str) -> bool:
        """Return whether the path or a directory above it is ignored."""
        parent = path[: path.rfind("/", 0, -1) + 1]
        if parent not in self._covered_directories:
            self._covered_directories[parent] = self.covers(parent)
        return self._covered_directories[parent] or bool(self.check(path))


def _anchor_end(line: str) -> str:
    pattern = line if line.endswith("\\ ") else line.rstrip()
    if not pattern or pattern.endswith("\\"):
        return pattern  # `pathspec` skips the first, and rejects the second.

    end = _DIRECTORY_END if pattern.endswith("/") else _ANY_END
    pattern = pattern.removesuffix("/")
    # The suffix would turn a final `**` into a plain `*`.
    return pattern + ("/*" if pattern.endswith("/**") else "") + end
