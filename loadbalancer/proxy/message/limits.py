"""Size limits, connection limits and timeouts of the proxy server, and the clock for the timeouts."""

from dataclasses import dataclass
from typing import Self

from mypy_extensions import mypyc_attr

from loadbalancer.config.settings import Settings
from loadbalancer.config.values.types import parse_retry_on


@mypyc_attr(allow_interpreted_subclasses=True)
class CoarseClock:
    """A copy of the event loop time that a timer updates periodically, so that requests need not read the
    system clock.
    """

    def __init__(self) -> None:
        self.now = 0.0
        """The event loop time of the latest clock update. Deadlines are computed from this time."""
        self.previous_tick = 0.0
        """The event loop time of the previous clock update. A deadline counts as expired only if it is
        earlier than this time, because deadlines are computed from `now`, which lags while the event loop is
        under load.
        """


@dataclass(frozen=True, slots=True)
class ProxyLimits:
    """Limits and timeouts. A request that exceeds one is rejected, and its connection is closed.

    Args:
        max_head: Maximum size of the request line and headers together, in bytes.
        max_headers: Maximum number of request headers.
        max_target: Maximum size of the request target, in bytes.
        max_body: Maximum size of a request body in bytes, or 0 for no limit.
        head_timeout: Seconds allowed between the first and the last byte of a head.
        idle_timeout: Seconds allowed between requests, between body chunks, and for reading a response.
        response_timeout: Seconds to wait for data from a replica.
        connect_timeout: Seconds to wait for a connection to a replica.
        queue_timeout: Seconds to wait for an idle connection when no new one can be opened.
        tunnel_idle_timeout: Idle timeout of tunnels and event streams in seconds, or 0 for none.
        lb_prefix_only: Whether admin endpoints are served only under `/lb` (see `admin_paths`).
        has_admin_paths: Whether any path of the client port is reserved for the admin API.
        half_close: Whether a client that half-closes its connection still gets its response.
        max_connections: Maximum number of open client connections, or 0 for no limit.
        max_client_connections: Maximum number of open connections per client address, or 0 for no limit.
        buffering: The value of `--buffering`.
        reuses_connections: Whether an HTTP/1.1 connection to a replica may carry more than one request.
        retry_on: The response statuses after which a request tries another replica.
        honors_idempotency_key: Whether the service applies requests with the same `Idempotency-Key` once.
        hedge_after: Seconds after which a read is also sent to a second replica, or 0 for never.
    """

    max_head: int
    max_headers: int
    max_target: int
    max_body: int
    head_timeout: float
    idle_timeout: float
    response_timeout: float
    connect_timeout: float
    queue_timeout: float
    tunnel_idle_timeout: float
    lb_prefix_only: bool
    has_admin_paths: bool
    half_close: bool
    max_connections: int
    max_client_connections: int
    buffering: str = "auto"
    reuses_connections: bool = True
    retry_on: tuple[int, ...] = ()
    honors_idempotency_key: bool = False
    hedge_after: float = 0.0

    @classmethod
    def from_settings(cls, settings: Settings) -> Self:
        retry_statuses, honors_idempotency_key = parse_retry_on(settings.retry_on)
        return cls(
            max_head=settings.max_head,
            max_headers=settings.max_headers,
            max_target=settings.max_target,
            max_body=settings.max_body,
            head_timeout=settings.head_timeout,
            idle_timeout=settings.idle_timeout,
            response_timeout=settings.response_timeout,
            connect_timeout=settings.connect_timeout,
            queue_timeout=settings.queue_timeout,
            tunnel_idle_timeout=settings.tunnel_idle_timeout,
            lb_prefix_only=settings.admin_paths == "lb",
            has_admin_paths=settings.admin_paths != "none",
            half_close=settings.half_close,
            max_connections=settings.max_connections,
            max_client_connections=settings.max_client_connections,
            buffering=settings.buffering,
            reuses_connections=settings.connection_reuse == "on",
            retry_on=retry_statuses,
            honors_idempotency_key=honors_idempotency_key,
            hedge_after=settings.hedge_after,
        )
