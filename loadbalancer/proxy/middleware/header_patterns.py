"""Header names with wildcards, such as `X-authentik-*`."""

import fnmatch
import re
from collections.abc import Iterable

from loadbalancer.config.options.middleware import RESERVED_REQUEST_HEADERS
from loadbalancer.proxy.message.trusted_proxies import build_name_pattern, canonicalize_name
from loadbalancer.proxy.middleware.base import HeaderNameSet

_NEVER_MATCHED = frozenset(
    name.encode()
    for name in (
        *RESERVED_REQUEST_HEADERS,
        *("host", "tracestate", "via", "set-cookie"),
        *("x-forwarded-for", "x-forwarded-host", "x-forwarded-prefix", "x-forwarded-proto"),
    )
)
"""The headers that a wildcard pattern never matches, because they frame a message or are written by the load
balancer.
"""

_LINE = re.compile(rb"\n([^:\r]++):[^\r]*+\r")


class HeaderPatterns(HeaderNameSet):
    """A set of header names that is defined by patterns, in which `*` matches any characters."""

    def __init__(self, patterns: Iterable[bytes]) -> None:
        super().__init__(())
        globs = [b"*".join(map(canonicalize_name, pattern.split(b"*"))).decode() for pattern in patterns]
        self._match = re.compile("|".join(map(fnmatch.translate, globs)).encode() or rb"(?!)").match
        prefixes = [build_name_pattern(glob.partition("*")[0].encode()) for glob in globs]
        self._find_prefix = re.compile(rb"\n(?i:%b)" % b"|".join(prefixes)).search

    def __contains__(self, name: object) -> bool:
        """Return whether a header name matches one of the patterns. `name` must be a result of
        `canonicalize_name`.
        """
        return isinstance(name, bytes) and name not in _NEVER_MATCHED and self._match(name) is not None

    def extract_lines(self, head: bytes) -> bytes:
        return b"".join(
            [line[0][1:] + b"\n" for line in _LINE.finditer(head) if canonicalize_name(line[1]) in self]
        )

    def remove_from(self, head: bytes) -> bytes:
        if not self._find_prefix(head):  # One search usually saves testing each line.
            return head
        return _LINE.sub(lambda line: b"" if canonicalize_name(line[1]) in self else line[0], head)
