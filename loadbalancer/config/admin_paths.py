"""Recognizes the paths of the admin API: `/rep`, `/add`, `/rm` and `/lb/…`.

With `--admin-paths lb`, requests for `/rep`, `/add` and `/rm` are forwarded to the replicas instead. Those
admin endpoints are always available as `/lb/rep`, `/lb/add` and `/lb/rm`. With `--admin-paths none`, the
client port has no admin paths at all, except that `--metrics-token` always reserves `GET /lb/metrics`. On the
host of a project, the three paths belong to the application unless the request has the admin token.
"""

import hashlib
import hmac
from dataclasses import dataclass, field
from urllib.parse import unquote_to_bytes

METRICS_PATH = "/lb/metrics"

_TOP_LEVEL_PATHS = frozenset({b"/rep", b"/add", b"/rm"})


ADMIN_PATH_INITIALS = frozenset({b"%", b"l", *(path[1:2] for path in _TOP_LEVEL_PATHS)})
"""The bytes that can follow the leading slash of an admin path. Checking this one byte quickly rules out most
other paths.
"""


def is_admin_target(target: bytes, *, lb_prefix_only: bool = False) -> bool:
    """Return whether a request target belongs to the admin API rather than to a service.

    Args:
        target: The target in origin form: path and query, percent-encoded.
        lb_prefix_only: Whether only `/lb` and the paths below it are admin paths.
    """
    path = target.partition(b"?")[0]
    if 0x25 in path:  # a percent sign
        path = unquote_to_bytes(path)
    return path == b"/lb" or path.startswith(b"/lb/") or (not lb_prefix_only and path in _TOP_LEVEL_PATHS)


@dataclass(frozen=True, slots=True)
class AdminTokenMatcher:
    """Recognizes requests with the admin token, without giving the token to proxy processes. It only routes
    them, and the admin API still authenticates them.

    Args:
        digest: The SHA-256 digest of the token, or empty if there is none to compare with.
        matches_any: Whether every bearer token counts. Otherwise a weak token could be guessed here, where
            failures are not throttled.
    """

    digest: str = field(default="", repr=False)
    matches_any: bool = False

    def matches(self, authorization: bytes) -> bool:
        scheme, _, token = authorization.partition(b" ")
        if scheme.lower() != b"bearer":
            return False
        return self.matches_any or hmac.compare_digest(hashlib.sha256(token.strip()).hexdigest(), self.digest)
