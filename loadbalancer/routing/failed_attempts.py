"""The last failed attempts on one replica, by which a deployment tells which endpoints a version fails.

An attempt is recorded whenever it counts in `Upstream.failures`, even if a retry hides it from the client.
"""

from typing import Final, NamedTuple

MAX_FAILED_ATTEMPTS: Final = 200
"""How many failed attempts each upstream remembers."""


class FailedAttempt(NamedTuple):
    """A request that a replica has failed.

    Args:
        at: The event loop time at which this process learned of the failure.
        path: The path without the query string, which may contain secrets.
        status: The replica's status, or the one that stands for its gRPC status or its missing response.
    """

    at: float
    method: str
    path: str
    status: int
