"""Private paths (`--private`), which clients cannot access, such as replica-to-replica endpoints.

A path is private if any of its interpretations (see `path_normalization`) is under a private prefix or
pattern, in upper or lower case. With `strip-path`, both the original and the stripped path are checked.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Self

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.options.access_rules import get_members_prefix
from loadbalancer.config.values.path_patterns import is_pattern
from loadbalancer.errors import LoadBalancerError
from loadbalancer.proxy.message.path_normalization import is_plain_path, normalize_path, split_path
from loadbalancer.proxy.message.private_patterns import PrivatePatterns
from loadbalancer.proxy.message.strip_prefix import StripPrefix


class PrivatePathError(LoadBalancerError):
    """The path is private. The client gets a 404, as if the path did not exist."""

    code = ErrorCode.NOT_FOUND
    status = 404


class PrivatePaths:
    """Matches request targets against the private path prefixes.

    Args:
        prefixes: Paths that match on segment boundaries: `/cluster` matches `/cluster` and
            `/cluster/members`, but not `/clusters`. They may be patterns (see `config.values.path_patterns`).
        strip_prefix: The prefix that is removed before forwarding, or None.
    """

    def __init__(self, prefixes: Sequence[str], strip_prefix: StripPrefix | None = None) -> None:
        self._prefixes = [split_path(prefix.encode().lower()) for prefix in prefixes]
        self._strip_prefix = strip_prefix
        self._upstream_paths: PrivatePaths = self
        if strip_prefix is not None:
            # The replica sees the private path `/api/internal` as `/internal`.
            mount_path = strip_prefix.path.decode() + "/"
            shortened = [prefix.removeprefix(mount_path) for prefix in prefixes]
            self._upstream_paths = PrivatePaths([*prefixes, *shortened])
        alternatives = b"|".join(b"/" + re.escape(b"/".join(prefix)) for prefix in self._prefixes)
        self._plain_pattern = re.compile(rb"(?:%b)(?:/|$)" % alternatives, re.IGNORECASE)

        patterns = [prefix for prefix in prefixes if is_pattern(prefix)]
        self._patterns = PrivatePatterns(patterns) if patterns else None

    @classmethod
    def from_options(
        cls, prefixes: Iterable[str], members_path: str = "", strip_prefix: StripPrefix | None = None
    ) -> Self | None:
        """Build the matcher from the options, or return None if no path is private.

        Args:
            prefixes: The values of `--private`.
            members_path: The path on which replicas receive the member list, or empty if there is none. The
                parent path becomes private too: `/cluster` for `/cluster/members`.
            strip_prefix: The prefix that is removed before forwarding, or None.
        """
        members_prefixes = [get_members_prefix(members_path)] if members_path else []
        all_prefixes = [*prefixes, *members_prefixes]
        return cls(all_prefixes, strip_prefix) if all_prefixes else None

    def covers(self, target: bytes) -> bool:
        """Return whether a request target, which is a path with an optional query, is private."""
        path, strip_prefix = target.partition(b"?")[0], self._strip_prefix
        if self._patterns is not None and self._matches_pattern(self._patterns, path):
            return True

        return self._covers(path) or (
            strip_prefix is not None and self._upstream_paths.covers(strip_prefix.strip(path))
        )

    def _matches_pattern(self, patterns: PrivatePatterns, path: bytes) -> bool:
        # A wildcard may stand for the stripped prefix, so that prefix is put back rather than cut off.
        strip_prefix = self._strip_prefix
        return patterns.covers(path) or (
            strip_prefix is not None and patterns.covers(strip_prefix.strip(path), strip_prefix.path)
        )

    def _covers(self, path: bytes) -> bool:
        if is_plain_path(path):
            return self._plain_pattern.match(path) is not None
        return any(map(normalize_path(path).to_lowercase().may_be_under, self._prefixes))

    def get_rejection(self, target: bytes) -> PrivatePathError | None:
        """Return the 404 error to respond with if a request target is private, or None if it is public."""
        if not self.covers(target):
            return None
        return PrivatePathError(f"'{target.partition(b'?')[0].decode('latin-1')}' does not exist")
