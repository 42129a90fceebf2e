"""Extracts and groups the paths of requests for reports."""

import re

MAX_PATH_LENGTH = 200
"""Maximum length of a path in a report. Longer paths are truncated."""

_IDENTIFIER = re.compile(r"(?<=/)(?:\d+|(?=[^/]*\d)[^/]{20,})(?=/|$)")
"""A path segment that looks like an ID, which would split one endpoint into many, or like a secret token."""

_GRPC_METHOD = re.compile(r"/(?:[a-z\d_]+\.)+v\d[a-z\d]*\.(?:[a-z\d_]+\.)*[A-Z]\w*/[A-Z]\w*")
"""A path such as `/shop.v1.OrderService/Create`, whose version would make the service look like a token."""


def extract_path(target: bytes) -> str:
    """Return a request's path without its query string, which may contain secrets."""
    return target.partition(b"?")[0][:MAX_PATH_LENGTH].decode("latin-1")


def mask_identifiers(path: str) -> str:
    """Return the path with `*` in place of each segment that looks like an ID or a token."""
    return path if _GRPC_METHOD.fullmatch(path) else _IDENTIFIER.sub("*", path)
