"""Rates and latencies are derived from monotonic counters."""

import pytest

from loadbalancer.telemetry.metrics import ReplicaTotals, ServiceMetrics
from loadbalancer.telemetry.rates import (
    LATENCY_WINDOW_SAMPLES,
    MAX_HISTORY_POINTS,
    MAX_HISTORY_SAMPLES,
    SAMPLES_PER_MINUTE,
    SAMPLES_PER_POINT,
    RateTracker,
    estimate_quantile,
)
from loadbalancer.telemetry.request_counters import LATENCY_BUCKETS


def histogram(**counts: int) -> list[int]:
    """Make a histogram: `b3=2` are two requests in the fourth bucket."""
    latency = [0] * (len(LATENCY_BUCKETS) + 1)
    for bucket, count in counts.items():
        latency[int(bucket[1:])] = count
    return latency


@pytest.mark.parametrize(
    ("latency", "q", "expected"),
    [
        (histogram(), 0.5, None),
        (histogram(b0=10), 0.5, 0.25),
        (histogram(b0=10, b1=10), 0.5, 0.5),
        (histogram(b0=10, b1=10), 0.75, 0.75),
        (histogram(b1=99, b9=1), 0.99, 1.0),
        (histogram(b1=98, b9=2), 0.99, 375.0),
        (histogram(b16=1), 0.5, None),
    ],
)
def test_quantiles_match_prometheus(latency: list[int], q: float, expected: float | None) -> None:
    if latency[-1]:
        expected = 1000 * LATENCY_BUCKETS[-1]  # nothing is known above the last bound
    found = estimate_quantile(latency, q)
    assert found == (pytest.approx(expected) if expected is not None else None)


def test_computes_rates_and_windowed_latencies() -> None:
    metrics, rates = ServiceMetrics(), RateTracker()
    rates.record(0.0, metrics.get_totals(), {"a": 0, "b": 0}, 0)
    for _ in range(20):
        metrics.record_request("a", 200, 0.0008)
    metrics.record_request("a", 503, 0.2)
    metrics.record_request("", 503, 0.0)
    rates.record(2.0, metrics.get_totals(), {"a": 3, "b": 0}, 4)
    a, b, none = (rates.get_latest_by_replica()[name] for name in ("a", "b", ""))
    assert (a.in_flight, a.rate, a.errors) == (3, 10.5, 0.5)
    assert a.p50 is not None
    assert 0.5 < a.p50 < 1.0
    assert b == (0, 0.0, 0.0, None, None)
    assert none.errors == 0.5, "the first error of a series counts, too"
    assert rates.get_latest().in_flight == 4
    assert (rates.get_latest().rate, rates.get_latest().errors) == (11.0, 1.0)

    rates.record(3.0, metrics.get_totals(), {"a": 0, "b": 0}, 0)
    assert rates.get_latest_by_replica()["a"].rate == 7.0, (
        "one quiet second does not make a replica look idle"
    )

    for second in range(LATENCY_WINDOW_SAMPLES):
        rates.record(4.0 + second, metrics.get_totals(), {"a": 0, "b": 0}, 0)
    assert rates.get_latest_by_replica()["a"] == (0, 0.0, 0.0, None, None)


def test_forgets_removed_replica() -> None:
    metrics, rates = ServiceMetrics(), RateTracker()
    for second in range(3):
        metrics.record_request("a", 200, 0.1)
        rates.record(second, metrics.get_totals(), {"a": 1}, 1)
    metrics.remove_replica("a")
    metrics.record_request("a", 200, 0.1)
    rates.record(3.0, metrics.get_totals(), {"a": 1}, 1)
    assert rates.get_latest_by_replica()["a"].rate == 0.0
    assert rates.get_latest().rate == 0.0, "no rate is negative"
    metrics.remove_replica("a")
    rates.record(4.0, metrics.get_totals(), {}, 0)
    assert rates.get_latest_by_replica() == {}
    assert rates.get_replica_histories() == {}


def test_history_is_bounded() -> None:
    metrics, rates = ServiceMetrics(), RateTracker()
    for second in range(2 * MAX_HISTORY_SAMPLES):
        metrics.record_request("a", 200, 0.1)
        rates.record(second, metrics.get_totals(), {"a": 0}, 0)
    assert len(rates.get_history()) == MAX_HISTORY_SAMPLES
    assert rates.get_replica_histories() == {"a": [1.0] * MAX_HISTORY_POINTS}
    assert rates.count == 2 * MAX_HISTORY_SAMPLES
    assert rates.count % SAMPLES_PER_POINT == 0


def test_early_error_counts_for_one_minute() -> None:
    metrics, rates = ServiceMetrics(), RateTracker(started_at=0.0)
    metrics.record_request("", 503, 0.0)
    metrics.record_request("a", 200, 0.1)
    for second in range(SAMPLES_PER_MINUTE):
        rates.record(1.0 + second, metrics.get_totals(), {}, 0)
    assert rates.get_history()[0].errors == 1.0
    assert (
        rates.get_traffic().requests,
        rates.get_traffic().errors,
        rates.get_replica_traffic("a").errors,
    ) == (2, 1, 0)
    rates.record(1.0 + SAMPLES_PER_MINUTE, metrics.get_totals(), {}, 0)
    assert rates.get_traffic().requests == 0


def test_errors_are_counted_for_five_minutes_or_until_cleared():
    def make_totals(errors):
        return {"a": ReplicaTotals(errors, [errors, *ReplicaTotals().latency[1:]])}

    rates = RateTracker(0.0)
    for second in range(1, 401):
        rates.record(second, make_totals(100 * second), {}, 0)
    assert rates.count_errors() == 30_000

    rates.clear(401, make_totals(40_100))
    rates.record(401, make_totals(40_107), {}, 0)
    assert rates.count_errors() == rates.get_traffic().errors == 7


def test_recent_figures_leave_out_late_samples_that_are_older_than_their_window():
    rates = RateTracker(0.0)
    metrics = ServiceMetrics()
    for now in (20.0, 40.0):
        metrics.record_request("a", 500, 9.0)
        rates.record(now, metrics.get_totals(), {"a": 0}, 0)

    rates.record(45.0, metrics.get_totals(), {"a": 0}, 0)
    assert rates.get_recent().rate == 1 / 25

    rates.record(50.0, metrics.get_totals(), {"a": 0}, 0)
    assert (rates.get_recent().rate, rates.get_recent().p99) == (0, None)
