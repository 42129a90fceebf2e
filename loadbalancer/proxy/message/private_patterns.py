"""Matches request paths against the patterns in `private`.

Each wildcard takes its first match and keeps it, as in the standard library's `fnmatch`. That loses no match,
because a later one would only leave less of the path. The time is therefore linear in the path's length.
"""

import re
from collections.abc import Sequence
from itertools import groupby

from loadbalancer.config.values.path_patterns import ANY_DEPTH, parse_pattern
from loadbalancer.proxy.message.path_normalization import (
    is_plain_path,
    list_wildcard_paths,
    normalize_path,
)


class PrivatePatterns:
    """Matches the paths that a server may take for a match of one of `entries`, or for a path below it."""

    def __init__(self, entries: Sequence[str]) -> None:
        patterns = [parse_pattern(entry) for entry in entries]
        self._exact = _compile(patterns)

        # Resolving `..` removes segments, but never reorders them.
        self._with_gaps = _compile([_allow_gaps(pattern) for pattern in patterns])

    def covers(self, path: bytes, mount_path: bytes = b"") -> bool:
        """Return whether a path is private. `mount_path` is a prefix that has been removed from it."""
        if is_plain_path(path):
            return self._exact.match(mount_path + path) is not None

        variants = list_wildcard_paths(path)
        if variants is None:
            return True

        expression = self._with_gaps if normalize_path(path).has_traversal else self._exact
        return any(expression.match(mount_path + variant) for variant in variants)


def _allow_gaps(pattern: list[str]) -> list[str]:
    return [part for segment in pattern for part in (ANY_DEPTH, segment)]


def _compile(patterns: list[list[str]]) -> re.Pattern[bytes]:
    return re.compile("|".join(map(_translate, patterns)).encode(), re.IGNORECASE | re.DOTALL)


def _translate(pattern: list[str]) -> str:
    expression, gap = "", ""
    for is_gap, segments in groupby(pattern, key=lambda segment: segment == ANY_DEPTH):
        if is_gap:
            gap = ".*?"
        else:
            expression += f"(?>{gap}{''.join(map(_translate_segment, segments))})"
    return expression


def _translate_segment(segment: str) -> str:
    literals = [re.escape(literal) for literal in segment.split("*")]
    literals[-1] += "(?![^/])"
    return f"/{literals[0]}" + "".join(f"(?>[^/]*?{literal})" for literal in literals[1:])
