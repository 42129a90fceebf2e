"""Decides which outcomes of a request give its replica a penalty (see `routing.steering`)."""

from typing import Final

from loadbalancer.errors import (
    UpstreamBusyError,
    UpstreamError,
    UpstreamRemovedError,
    UpstreamStaleError,
    UpstreamUnprocessedError,
)
from loadbalancer.routing.latency import Clock
from loadbalancer.routing.upstream import Upstream

TOO_MANY_REQUESTS: Final = 429

_BLAMELESS_ERRORS: Final = (
    UpstreamBusyError,
    UpstreamRemovedError,
    UpstreamStaleError,
    UpstreamUnprocessedError,
)
"""The proxy itself has taken the request away, or the replica has only ended an old connection."""


def record_status(upstream: Upstream, status: int, seconds: float, clock: Clock) -> None:
    """Count a response that began after `seconds`, or after an unknown time if that is 0."""
    upstream.record_answer(status, seconds)

    # A 429 may be the client's fault, so it never leads to an ejection. But a replica that sheds its load
    # this way must not look idle.
    if status >= 500 or status == TOO_MANY_REQUESTS:
        upstream.penalize(clock, is_failure=True)
    elif upstream.penalty is not None and upstream.penalty.is_ended_by_success(seconds):
        upstream.end_penalty()


def penalize_error(upstream: Upstream, error: UpstreamError, clock: Clock) -> None:
    if not isinstance(error, _BLAMELESS_ERRORS):
        upstream.penalize(clock, is_failure=True)
