"""Counters for connections, bytes, retries and event loop lag, plus a list of recent failed requests.

Counters on the hot path are plain integers. Each proxy process reports the changes since its last report to
the control plane, which adds them up.
"""

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import accumulate
from operator import add
from typing import NamedTuple

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric

from loadbalancer.routing.routing_file import RoutingFileError
from loadbalancer.telemetry.paths import MAX_PATH_LENGTH, extract_path
from loadbalancer.telemetry.request_counters import ByteCounters
from loadbalancer.util.clock_and_random import wall_time

CONNECTION_KINDS = ("http1", "http2", "http3", "tunnel", "replica")
"""The values of the `kind` label of `lb_connections`. `replica` counts upstream connections, and the others
count client connections.
"""

HELD_IN_BURST = "burst"
"""The key in `Counters.open_connections` for the connections whose first request the `BurstQueue` holds. They
also count as `http1`, so `lb_connections` omits this key.
"""

RETRY_REASONS = ("refused", "closed", "left", "stale", "declined", "skew", "status", "hedge")
"""The reasons for retrying a request (see `proxy.dispatch.dispatcher`)."""

MAINTENANCE = "maintenance"

LAG_BUCKETS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
"""Upper bounds of the buckets of the event loop lag histogram, in seconds."""

MAIN_PROCESS, WORKER_PROCESS = "main", "worker"

MAX_RECENT_REQUESTS = 50
"""Maximum length of the list of recent failed requests, and of the list of recent requests that matched no
service.
"""

MAX_DROPPED_REQUESTS = 1000
"""Maximum length of the list of dropped requests. One crash of a busy replica can add hundreds."""


class FailedRequest(NamedTuple):
    """A request that completed with a status of 500 or above.

    Args:
        at: The Unix time at which the request completed.
        path: The path without the query string, which may contain secrets.
        replica: The hostname of the last replica tried, or empty if there was none.
        seconds: The request duration.
    """

    at: float
    method: str
    path: str
    status: int
    replica: str
    seconds: float


class DroppedRequest(NamedTuple):
    """A request whose connection a replica closed before the response had ended, and that no retry served.

    Args:
        at: The Unix time of the close.
        path: The path without the query string.
        replica: The replica's hostname.
    """

    at: float
    method: str
    path: str
    replica: str


class UnmatchedRequest(NamedTuple):
    """A request that matched no service's route.

    Args:
        at: The Unix time at which the request arrived.
        path: The path without the query string.
    """

    at: float
    host: str
    path: str


class RoutingFailure(NamedTuple):
    """A mistake in a ring file or a policy file that a request has met.

    Args:
        at: The Unix time of the request.
        checksum: Identifies the file's contents.
        summary: The file, the line and the kind of mistake.
        detail: The whole message, which only an operator may see.
    """

    at: float
    checksum: int
    summary: str
    detail: str


@dataclass(frozen=True)
class CounterDelta:
    """The changes in one process's counters since it last reported them to the control plane.

    Args:
        received: Bytes received from clients.
        sent: Bytes sent to clients.
        denied: Retries that were skipped because the retry budget was exhausted.
        retries: The number of retries, by reason.
        calls: The number of completed gRPC calls, by status.
        opened: The change in the number of open connections, by kind.
        lags: The count in each bucket of the event loop lag histogram. The last bucket has no upper bound.
        lagged: The sum of the event loop lags, in seconds.
        failures: Recent requests that completed with a status of 500 or above.
        strays: Recent requests that matched no service.
        versions: The number of completed requests, by HTTP version.
        refusals: The number of rejected requests, by the name of the middleware that rejected them.
        routing_failures: The latest occurrence of each mistake in a ring file or a policy file.
        dropped: Recent requests whose connection a replica has closed.
    """

    received: int
    sent: int
    denied: int
    retries: Mapping[str, int]
    calls: Mapping[str, int]
    opened: Mapping[str, int]
    lags: list[int]
    lagged: float
    failures: list[FailedRequest] = field(default_factory=list)
    strays: list[UnmatchedRequest] = field(default_factory=list)
    versions: Mapping[str, int] = field(default_factory=dict)
    refusals: Mapping[str, int] = field(default_factory=dict)
    routing_failures: list[RoutingFailure] = field(default_factory=list)
    dropped: list[DroppedRequest] = field(default_factory=list)


@dataclass(slots=True)
class LagHistogram:
    """Histogram of event loop lag, measured as how late a timer fired.

    Args:
        counts: The count in each bucket. The last bucket has no upper bound.
        seconds: The sum of all lags.
    """

    counts: list[int] = field(default_factory=lambda: [0] * (len(LAG_BUCKETS) + 1))
    seconds: float = 0.0

    def add(self, counts: Iterable[int], seconds: float) -> None:
        """Merge another histogram into this one."""
        self.counts = list(map(add, self.counts, counts))
        self.seconds += seconds


class Counters(ByteCounters):
    """One process's counters for bytes, connections, retries, rejected requests and event loop lag. In the
    control plane process, they include the counts of all proxy processes.
    """

    def __init__(self) -> None:
        super().__init__()
        self.retries_denied = 0
        """The number of retries that were skipped because the retry budget was exhausted."""
        self.retries: Counter[str] = Counter()
        """Retries, by reason."""
        self.grpc_calls: Counter[str] = Counter()
        """Completed gRPC calls, by status."""
        self.http_versions: Counter[str] = Counter()
        """Completed requests, by HTTP version. They are counted only with `--http3`."""
        self.rejections: Counter[str] = Counter()
        """The number of rejected requests, by the name of the middleware that rejected them."""

        self.open_connections = dict.fromkeys((*CONNECTION_KINDS, HELD_IN_BURST), 0)
        """The number of open connections of each kind. A `Counter` is five times slower to update."""

        self.recent_failures: deque[FailedRequest] = deque(maxlen=MAX_RECENT_REQUESTS)
        """Recent failed requests, oldest first."""
        self.failure_count = 0
        """Total number of failed requests."""
        self.dropped_requests: deque[DroppedRequest] = deque(maxlen=MAX_DROPPED_REQUESTS)
        """Recent requests whose connection a replica has closed, oldest first."""
        self.unmatched_requests: deque[UnmatchedRequest] = deque(maxlen=MAX_RECENT_REQUESTS)
        """Recent requests that matched no service, oldest first."""
        self.routing_failures: dict[str, RoutingFailure] = {}
        """The latest occurrence of each mistake in a ring file or a policy file, by its summary."""

        self._reported_connections = self.open_connections.copy()
        """Open connections at the last call of `take_delta`."""
        self._lags = {MAIN_PROCESS: LagHistogram(), WORKER_PROCESS: LagHistogram()}

    @property
    def has_changed(self) -> bool:
        """Whether a byte, retry, gRPC call, HTTP version or connection count has changed since the last call
        of `take_delta`.
        """
        counts = (
            self.bytes_received,
            self.bytes_sent,
            self.retries_denied,
            self.retries,
            self.grpc_calls,
            self.http_versions,
        )
        return any(counts) or self.open_connections != self._reported_connections

    def record_failure(self, method: str, target: bytes, status: int, replica: str, seconds: float) -> None:
        """Count a request that ended with a status of 500 or above, and add it to `recent_failures` without
        its query string.
        """
        path = extract_path(target)
        self.recent_failures.append(FailedRequest(wall_time(), method, path, status, replica, seconds))
        self.failure_count += 1

    def record_dropped(self, method: str, target: bytes, replica: str, at: float | None = None) -> None:
        closed_at = wall_time() if at is None else at
        self.dropped_requests.append(DroppedRequest(closed_at, method, extract_path(target), replica))

    def record_routing_failure(self, error: RoutingFileError) -> None:
        failure = RoutingFailure(wall_time(), error.file.checksum, error.summary, str(error))
        self.routing_failures[failure.summary] = failure

    def record_unmatched(self, host: bytes, target: bytes) -> UnmatchedRequest:
        """Record a request that matched no service, and return the stored entry."""
        name, path = host[:MAX_PATH_LENGTH].decode("latin-1"), extract_path(target)
        self.unmatched_requests.append(UnmatchedRequest(wall_time(), name, path))
        return self.unmatched_requests[-1]

    def record_lag(self, seconds: float) -> None:
        """Add a sample to this process's event loop lag histogram. `seconds` is how late a timer fired."""
        lag = self._lags[MAIN_PROCESS]
        seconds = max(0.0, seconds)
        lag.counts[bisect_left(LAG_BUCKETS, seconds)] += 1
        lag.seconds += seconds

    def take_delta(self) -> CounterDelta:
        """Return the counter changes since the previous call, and reset the counters. The caller sends the
        result to the control plane.
        """
        opened = {
            kind: self.open_connections[kind] - count for kind, count in self._reported_connections.items()
        }
        lag = self._lags[MAIN_PROCESS]
        delta = CounterDelta(
            self.bytes_received,
            self.bytes_sent,
            self.retries_denied,
            dict(self.retries),
            dict(self.grpc_calls),
            {kind: change for kind, change in opened.items() if change},
            lag.counts,
            lag.seconds,
            list(self.recent_failures),
            list(self.unmatched_requests),
            dict(self.http_versions),
            dict(self.rejections),
            list(self.routing_failures.values()),
            dropped=list(self.dropped_requests),
        )

        self.dropped_requests.clear()
        self.routing_failures.clear()
        self.http_versions.clear()
        self.unmatched_requests.clear()
        self.recent_failures.clear()
        self.bytes_received = self.bytes_sent = self.retries_denied = 0
        self.retries.clear()
        self.grpc_calls.clear()
        self.rejections.clear()
        self._reported_connections = self.open_connections.copy()
        self._lags[MAIN_PROCESS] = LagHistogram()

        return delta

    def add_delta(self, delta: CounterDelta) -> None:
        """Add the counts that a proxy process reported."""
        self.bytes_received += delta.received
        self.bytes_sent += delta.sent
        self.retries_denied += delta.denied
        self.retries.update(delta.retries)
        self.grpc_calls.update(delta.calls)
        self.http_versions.update(delta.versions)
        self.rejections.update(delta.refusals)
        for kind, change in delta.opened.items():
            self.open_connections[kind] = self.open_connections.get(kind, 0) + change
        self._lags[WORKER_PROCESS].add(delta.lags, delta.lagged)
        self.recent_failures.extend(delta.failures)
        self.failure_count += len(delta.failures)
        self.dropped_requests.extend(delta.dropped)
        self.unmatched_requests.extend(delta.strays)
        self.routing_failures.update({failure.summary: failure for failure in delta.routing_failures})

    def collect(self) -> Iterable[Metric]:
        """Yield the metric families for the Prometheus registry."""
        yield CounterMetricFamily("lb_received_bytes", "Bytes received from clients.", self.bytes_received)
        yield CounterMetricFamily("lb_sent_bytes", "Bytes sent to clients.", self.bytes_sent)

        connections = GaugeMetricFamily(
            "lb_connections",
            "Open connections from clients (http1, http2, http3, tunnel) and to replicas (replica).",
            labels=["kind"],
        )
        for kind in CONNECTION_KINDS:
            connections.add_metric([kind], self.open_connections[kind])
        yield connections

        retries = CounterMetricFamily("lb_retries", "Request retries, by reason.", labels=["reason"])
        for reason in RETRY_REASONS:
            retries.add_metric([reason], self.retries[reason])
        yield retries

        calls = CounterMetricFamily(
            "lb_grpc_calls",
            "gRPC calls completed by replicas, by status code (missing if the replica sent none).",
            labels=["code"],
        )
        for code, count in self.grpc_calls.items():
            calls.add_metric([code], count)
        yield calls

        versions = CounterMetricFamily(
            "lb_requests_by_version",
            "Completed requests, by HTTP version. Counted only with --http3.",
            labels=["version"],
        )
        for version, count in self.http_versions.items():
            versions.add_metric([version], count)
        yield versions

        rejections = CounterMetricFamily(
            "lb_refused_requests",
            "Requests that middleware rejected or redirected before they reached the service, by rule.",
            labels=["rule"],
        )
        for middleware, count in self.rejections.items():
            rejections.add_metric([middleware], count)
        yield rejections

        yield CounterMetricFamily(
            "lb_retries_denied",
            "Failed requests that were not retried because the retry budget was exhausted.",
            self.retries_denied,
        )

        lags = HistogramMetricFamily(
            "lb_event_loop_lag_seconds",
            "Event loop lag (how late a timer fired) in the main process and in the proxy processes.",
            labels=["process"],
        )
        bounds = [*map(str, LAG_BUCKETS), "+Inf"]
        for process, lag in self._lags.items():
            lags.add_metric([process], list(zip(bounds, accumulate(lag.counts), strict=True)), lag.seconds)
        yield lags
