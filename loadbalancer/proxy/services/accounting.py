"""Request accounting: updates the metrics and passes finished requests to the recorder."""

from collections.abc import Callable

from loadbalancer.proxy.message.request import ProxyRequest
from loadbalancer.proxy.services.request_recorder import RequestRecorder, RequestStats
from loadbalancer.telemetry.metrics import ServiceMetrics
from loadbalancer.util.clock_and_random import precise_time


class RequestAccounting:
    """Updates one service's request metrics, and passes each finished request on to the access log and
    tracing.

    Args:
        metrics: The service's metrics.
        recorder: Writes the access log and the traces, or None if both are disabled.
        clock: Returns the time in seconds, for measuring durations.
    """

    def __init__(
        self,
        metrics: ServiceMetrics,
        recorder: RequestRecorder | None = None,
        clock: Callable[[], float] = precise_time,
    ) -> None:
        self.metrics = metrics
        self.requests = metrics.requests
        self.clock = clock
        self.recorder = recorder

    def count_rejected(self, status: int) -> None:
        """Count a request that was rejected with `status` during parsing."""
        self.metrics.record_request("", status, 0.0)

    def start_request(self, held_seconds: float = 0.0) -> RequestStats:
        """Count a request that was read `held_seconds` ago as in flight. `finish_request` must follow."""
        self.requests.in_flight += 1
        return RequestStats(self.clock() - held_seconds)

    def end_in_flight(self, stats: RequestStats) -> None:
        """Stop counting a request as in flight. The autoscaler reads that gauge, so a download that needs no
        replica leaves it early.
        """
        if stats.is_in_flight:
            stats.is_in_flight = False
            self.requests.in_flight -= 1

    def finish_request(self, request: ProxyRequest, stats: RequestStats) -> None:
        """Count a finished request in the metrics, and pass it to the access log and tracing. A 5xx response
        is also added to the list of recent failures, except in maintenance mode.
        """
        seconds = self.clock() - stats.started_at
        self.end_in_flight(stats)

        # The lifetime of a WebSocket is no latency, so only its handshake counts.
        latency = stats.upgraded_at - stats.started_at if stats.status == 101 else seconds
        self.requests.record(stats.replica, stats.status, latency)

        if stats.status >= 500 and not stats.is_maintenance:
            path = request.target.partition(b"?")[0]
            self.metrics.counters.record_failure(
                request.method.decode(), path, stats.status, stats.replica, seconds
            )
        if self.recorder is not None:
            self.recorder.record_request(request, stats, seconds)


class HttpVersionAccounting(RequestAccounting):
    """Request accounting that also counts requests by HTTP version. It is used only with `--http3`, to spare
    other setups the overhead.
    """

    def finish_request(self, request: ProxyRequest, stats: RequestStats) -> None:
        self.metrics.counters.http_versions[request.info.version] += 1
        super().finish_request(request, stats)
