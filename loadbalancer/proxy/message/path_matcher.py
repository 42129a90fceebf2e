"""Decides whether a request may reach certain paths. `private` and the controls of routes both rely on it.

A request matches if any *reading* of any *form* of its path is at or below an entry, in any letter case.

- The forms are the path that the client sends, the one that `strip-path` leaves for the replica, and the one
  that a WSGI server makes of that by removing a `SCRIPT_NAME`. `PathMatcher` lists them.
- The readings are what servers may take one form for. `path_normalization` lists them, and `_Entries`
  compares them with the entries.

In doubt, a request matches.
"""

import re
from collections.abc import Sequence
from functools import lru_cache
from itertools import groupby

from loadbalancer.config.values.path_patterns import ANY_DEPTH, is_pattern, parse_pattern
from loadbalancer.proxy.message.path_normalization import (
    NormalizedPath,
    get_script_names,
    is_plain_path,
    list_wildcard_paths,
    normalize_path,
    remove_script_name,
    split_path,
)
from loadbalancer.proxy.message.strip_prefix import StripPrefix

# Each route of a service asks about the same path in turn, and an ambiguous path is slow to read.
_list_wildcard_paths = lru_cache(maxsize=4)(list_wildcard_paths)


@lru_cache(maxsize=4)
def _read_in_lowercase(path: bytes) -> NormalizedPath:
    return normalize_path(path).to_lowercase()


class PathMatcher:
    """Matches requests against paths and patterns.

    Args:
        prefixes: Paths that match on segment boundaries: `/cluster` matches `/cluster` and
            `/cluster/members`, but not `/clusters`. They may be patterns (see `config.values.path_patterns`).
        strip_prefix: The prefix that is removed before forwarding, or None.
        pages: Paths that match only themselves, and nothing below them.
    """

    def __init__(
        self, prefixes: Sequence[str], strip_prefix: StripPrefix | None = None, pages: Sequence[str] = ()
    ) -> None:
        self._strip_prefix = strip_prefix
        self._client_entries = self._replica_entries = _Entries(prefixes, pages)

        # The replica knows `/api/internal` as `/internal`, and an entry may use either name.
        if strip_prefix is not None:
            shortened = [prefix.removeprefix(f"{strip_prefix.path.decode()}/") for prefix in prefixes]
            self._replica_entries = _Entries([*prefixes, *shortened], pages)

    def covers(self, target: bytes) -> bool:
        """Return whether a request target, which is a path with an optional query, matches."""
        path = target.partition(b"?")[0]
        return self._client_entries.match(path) or (
            self._strip_prefix is not None and self._covers_at_replica(self._strip_prefix.strip(path))
        )

    def covers_without_script_name(self, target: bytes, head: bytes) -> bool:
        """Return whether a request target matches once the replica has removed a `SCRIPT_NAME` in `head`.

        Only a trusted proxy can send that header, but it may have passed it on from its own client.
        """
        for name in get_script_names(head):
            forwarded = target if self._strip_prefix is None else self._strip_prefix.strip(target)
            path = remove_script_name(forwarded, name)
            if path is not None and self._covers_at_replica(path):
                return True
        return False

    def _covers_at_replica(self, path: bytes) -> bool:
        if self._replica_entries.match(path):
            return True

        # A wildcard may stand for the stripped prefix, so the patterns are also tried with it put back.
        patterns, strip_prefix = self._client_entries.patterns, self._strip_prefix
        return patterns is not None and strip_prefix is not None and patterns.covers(path, strip_prefix.path)


class _Entries:
    """Matches one form of a path."""

    def __init__(self, entries: Sequence[str], pages: Sequence[str]) -> None:
        self._prefixes = [split_path(entry.encode().lower()) for entry in entries]
        alternatives = b"|".join(b"/" + re.escape(b"/".join(prefix)) for prefix in self._prefixes)
        self._plain_prefixes = re.compile(rb"(?:%b)(?:/|$)" % alternatives, re.IGNORECASE)

        patterns = [entry for entry in entries if is_pattern(entry)]
        self.patterns = PatternMatcher(patterns) if patterns else None
        self._pages = [split_path(page.encode().lower()) for page in pages]

    def match(self, path: bytes) -> bool:
        if is_plain_path(path):
            if self._plain_prefixes.match(path):
                return True
        elif any(map(_read_in_lowercase(path).may_be_under, self._prefixes)):
            return True

        if self._pages and any(map(_read_in_lowercase(path).may_equal, self._pages)):
            return True

        return self.patterns is not None and self.patterns.covers(path)


class PatternMatcher:
    """Matches the paths that a server may take for a match of one of `entries`, or for a path below it.

    Each wildcard takes its first match and keeps it, as in the standard library's `fnmatch`. That loses no
    match, because a later one would only leave less of the path. So the time is linear in the path's length.
    """

    def __init__(self, entries: Sequence[str]) -> None:
        patterns = [parse_pattern(entry) for entry in entries]
        self._exact = _compile(patterns)

        # Resolving `..` removes segments, but never reorders them.
        self._with_gaps = _compile([_allow_gaps(pattern) for pattern in patterns])

    def covers(self, path: bytes, mount_path: bytes = b"") -> bool:
        """Return whether a path matches. `mount_path` is put before each of its readings."""
        if is_plain_path(path):
            return self._exact.match(mount_path + path) is not None

        readings = _list_wildcard_paths(path)
        if readings is None:
            return True

        expression = self._with_gaps if _read_in_lowercase(path).has_traversal else self._exact
        return any(expression.match(mount_path + reading) for reading in readings)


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
