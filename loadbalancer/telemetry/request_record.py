"""The per-request data from which access log lines and traces are built.

No records are created if both features are off. All times are seconds on one clock with an arbitrary origin.
"""

from collections.abc import Callable
from dataclasses import dataclass, field


@dataclass(slots=True)
class UpstreamAttempt:
    """One attempt to send a request to a replica.

    Args:
        replica: The replica's hostname.
        host: The replica's address.
    """

    replica: str
    host: str
    port: int
    started_at: float
    connecting: tuple[float, float] | None = None
    """Start and end of the wait for a connection, or None if an idle connection was reused."""
    responded_at: float | None = None
    """When the response head arrived."""
    status: int = 0
    """The response status, or 0 if there was no response."""
    error: str = ""
    """The name of the exception type, or empty if the attempt did not fail."""
    failed_at: float | None = None
    """When the attempt failed, or None if it lasted until the request completed."""


@dataclass(slots=True)
class RequestTimeline:
    """The timing of one request: each attempt to send it to a replica, and each wait for a replica to become
    available.
    """

    clock: Callable[[], float]
    attempts: list[UpstreamAttempt] = field(default_factory=list)
    waits: list[tuple[float, float]] = field(default_factory=list)
    """The (start, end) times of each period in which the request waited for a replica to become available."""
    upstream_target: bytes = b""
    """The path and query sent to the replica, or empty if they are the same as in the client's request."""
    hedge_replica: str = ""
    """The hostname of the replica that got the request's hedge, or empty if there was no hedge."""

    def start_attempt(self, replica: str, host: str, port: int) -> None:
        self.attempts.append(UpstreamAttempt(replica, host, port, self.clock()))

    def record_connection(self) -> None:
        """Record that the current attempt has obtained a connection to the replica. The time since the
        attempt started counts as connection time.
        """
        attempt = self.attempts[-1]
        attempt.connecting = (attempt.started_at, self.clock())

    def record_response(self, status: int) -> None:
        """Record that the response head of the current attempt has arrived."""
        attempt = self.attempts[-1]
        attempt.responded_at, attempt.status = self.clock(), status

    def record_failure(self, error: Exception) -> None:
        """Record that the current attempt has failed."""
        attempt = self.attempts[-1]
        attempt.error, attempt.failed_at = type(error).__name__, self.clock()

    def record_wait(self, since: float) -> None:
        """Record a wait for a replica that lasted from `since` until now."""
        self.waits.append((since, self.clock()))


@dataclass(slots=True, init=False)
class RequestRecord:
    """A completed request.

    Args:
        target: The path and query string.
        version: The client's HTTP version: 1.0, 1.1, 2 or 3.
        host: The `Host` header.
        user_agent: The `User-Agent` header, or empty if it is absent.
        referer: The `Referer` header, or empty if it is absent.
        client: The client's address.
        scheme: `http` or `https`.
        traceparent: The `traceparent` header sent to the replica. Without `otlp`, it may be empty.
        client_traceparent: The client's `traceparent` header, or empty if it is absent.
        status: The response status.
        is_complete: Whether the entire response was passed to the client connection.
        replica: The hostname of the last replica tried, or empty if there was none.
        started_at: When the request arrived.
        seconds: The request duration.
        bytes_received: The size of the request body.
        bytes_sent: The size of the response body.
        timeline: The attempts, or None for a single attempt on an idle connection.
        service: The service name, or empty for the default service or if no service matched.
    """

    method: str
    target: str
    version: str
    host: bytes
    user_agent: bytes
    referer: bytes
    client: str
    scheme: str
    request_id: str
    traceparent: bytes
    client_traceparent: bytes
    status: int
    is_complete: bool
    replica: str
    started_at: float
    seconds: float
    bytes_received: int
    bytes_sent: int
    timeline: RequestTimeline | None = None
    service: str = ""

    # mypyc cannot compile a generated constructor.
    def __init__(
        self,
        method: str,
        target: str,
        version: str,
        host: bytes,
        user_agent: bytes,
        referer: bytes,
        client: str,
        scheme: str,
        request_id: str,
        traceparent: bytes,
        client_traceparent: bytes,
        status: int,
        is_complete: bool,
        replica: str,
        started_at: float,
        seconds: float,
        bytes_received: int,
        bytes_sent: int,
        timeline: RequestTimeline | None = None,
        service: str = "",
    ) -> None:
        self.method = method
        self.target = target
        self.version = version
        self.host = host
        self.user_agent = user_agent
        self.referer = referer
        self.client = client
        self.scheme = scheme
        self.request_id = request_id
        self.traceparent = traceparent
        self.client_traceparent = client_traceparent
        self.status = status
        self.is_complete = is_complete
        self.replica = replica
        self.started_at = started_at
        self.seconds = seconds
        self.bytes_received = bytes_received
        self.bytes_sent = bytes_sent
        self.timeline = timeline
        self.service = service
