"""The part of a path that is the address of a service, and that its replicas do not get (`strip-path`).

They are told of it in `X-Forwarded-Prefix`, as by Traefik, so that they can write links.
"""

import re

from loadbalancer.proxy.headers import Header

NAME = b"x-forwarded-prefix"
_LINE = re.compile(rb"\r\n%b:[^\r]*" % NAME, re.IGNORECASE)


class Prefix:
    """The beginning of the paths of a service.

    Args:
        path: Whole segments, such as `/api`.
    """

    def __init__(self, path: str) -> None:
        self.path = path.rstrip("/").encode()
        self._header = (NAME, self.path)
        # The service was found by the decoded path, so any byte may be encoded, also a slash.
        self._matched = re.compile(rb"(?>%%[0-9A-Fa-f]{2}|.){%d}(?:/|%%2[Ff]|(?=\?)|\Z)" % len(self.path))

    def without(self, target: bytes) -> bytes:
        """Return a target of the service without the prefix, which may be percent-encoded there."""
        matched = self._matched.match(target)
        return target if matched is None else b"/" + target[matched.end() :]

    def told(self, headers: list[Header]) -> list[Header]:
        """Return the headers of a request as replicas get them."""
        return [*((name, value) for name, value in headers if name.lower() != NAME), self._header]

    def in_head(self, head: bytes, target: bytes) -> bytes:
        """Return the head of a request in HTTP/1.1 as replicas get it.

        Args:
            head: The head.
            target: The target in it.
        """
        line, _, rest = head.partition(b"\r\n")
        line = line.replace(target, self.without(target), 1)
        return b"\r\n".join((line, b"%b: %b" % self._header, _LINE.sub(b"", b"\r\n" + rest)[2:]))
