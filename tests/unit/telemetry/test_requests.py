"""Request metrics."""

from loadbalancer.telemetry.metrics import ServiceMetrics, collect_all, render_metrics


def test_total_duration_survives_replica_removal() -> None:
    metrics = ServiceMetrics()
    for replica in ("Server-1", "Server-2", ""):
        metrics.record_request(replica, 200, 0.2)
    metrics.remove_replica("Server-2")  # it is gone
    lines = metrics.render().decode().splitlines()
    assert "lb_request_duration_seconds_count 3.0" in lines
    assert 'lb_request_duration_seconds_bucket{le="0.25"} 3.0' in lines
    assert 'lb_request_duration_seconds_bucket{le="0.1"} 0.0' in lines
    of_replicas = [line for line in lines if line.startswith("lb_replica_request_duration_seconds_count")]
    assert of_replicas == [
        'lb_replica_request_duration_seconds_count{replica="Server-1"} 1.0',
        'lb_replica_request_duration_seconds_count{replica=""} 1.0',
    ]


def test_unknown_status_counts_as_5xx() -> None:
    """RFC 9110, section 15. Replicas may send any three-digit status."""
    metrics = ServiceMetrics()
    for status in (200, 404, 503, 999):
        metrics.record_request("Server-1", status, 0.1)
    assert metrics.count_by_status_class() == [0, 1, 0, 1, 2]
    metrics.remove_replica("Server-1")
    assert metrics.count_by_status_class() == [0, 1, 0, 1, 2]


def test_scrape_is_incremental_and_omits_empty_histograms() -> None:
    services = {"busy": ServiceMetrics(), "idle": ServiceMetrics()}
    parts = []
    for number, part in enumerate(render_metrics(collect_all(ServiceMetrics(), services))):
        services["busy"].record_request(f"S{number % 50}", 200, 0.1)  # Requests continue between the steps.
        parts.append(part)
    lines = b"".join(parts).decode().splitlines()
    assert 'lb_requests_in_flight{service="idle"} 0.0' in lines
    assert {name for name in services for line in lines if "wait_seconds" in line and name in line} == set()
    assert len(lines) == len(set(lines))
    family = ""
    for line in lines:
        family = line.split()[2] if line.startswith("#") else family
        assert family in line, "the lines of a family stand together"
