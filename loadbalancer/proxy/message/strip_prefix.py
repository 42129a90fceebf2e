"""Removes a service's path prefix before a request is forwarded (`strip-path`).

As in Traefik, replicas receive the prefix in `X-Forwarded-Prefix`, so that they can generate links.
"""

import re
from typing import Final

from loadbalancer.proxy.message.raw_head import HeaderFilter

FORWARDED_PREFIX_HEADER: Final = b"x-forwarded-prefix"
_PREFIX_LINES: Final = HeaderFilter((FORWARDED_PREFIX_HEADER,))


class StripPrefix:
    """Strips a path prefix that consists of complete segments, such as `/api`."""

    def __init__(self, path: str) -> None:
        self.path = path.rstrip("/").encode()
        self._line = b" HTTP/1.1\r\n%b: %b\r\n" % (FORWARDED_PREFIX_HEADER, self.path)
        # Routing matches the decoded path, so any byte of the prefix may be percent-encoded, even a slash.
        self._pattern = re.compile(rb"(?>%%[0-9A-Fa-f]{2}|.){%d}(?:/|%%2[Ff]|(?=\?)|\Z)" % len(self.path))

    def strip(self, target: bytes) -> bytes:
        """Return the request target without the path prefix, even if the prefix is percent-encoded."""
        match = self._pattern.match(target)
        return target if match is None else b"/" + target[match.end() :]

    def rewrite_head(self, head: bytes, forwarded: bool) -> bytes:
        """Return the request head with the path prefix removed from the target and sent in
        `X-Forwarded-Prefix` instead.

        Set `forwarded` if the request came through a trusted proxy. Any `X-Forwarded-Prefix` from that proxy
        is then removed.
        """
        line, _, rest = (_PREFIX_LINES.remove_from(head) if forwarded else head).partition(b"\r\n")
        method, target, _ = line.split(b" ")
        return b"".join((method, b" ", self.strip(target), self._line, rest))


def restore_prefix(head: bytes, target: bytes, original_head: bytes, forwarded: bool) -> bytes:
    """Undo `StripPrefix.rewrite_head`, given the target and the head that the client has sent."""
    line, _, rest = _PREFIX_LINES.remove_from(head).partition(b"\r\n")

    # Only a trusted proxy may name a prefix. The lines that `select` returns lead with their line feed.
    selected = _PREFIX_LINES.select(original_head) if forwarded else b""
    prefix_lines = selected[1:] + b"\n" if selected else b""
    return b"".join((line.partition(b" ")[0], b" ", target, b" HTTP/1.1\r\n", prefix_lines, rest))
