"""Groups the paths of requests for reports."""

import re

_IDENTIFIER = re.compile(r"(?<=/)(?:\d+|(?=[^/]*\d)[^/]{20,})(?=/|$)")
"""A path segment that looks like an ID, which would split one endpoint into many, or like a secret token."""


def mask_identifiers(path: str) -> str:
    """Return the path with `*` in place of each segment that looks like an ID or a token."""
    return _IDENTIFIER.sub("*", path)
