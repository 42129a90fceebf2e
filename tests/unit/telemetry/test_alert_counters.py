"""Prometheus sees the first event of each counter that a shipped alert reads."""

import re
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from loadbalancer.platform.state.deployment import DeploymentStage
from loadbalancer.telemetry.metrics import ServiceMetrics, collect_all, render_metrics

RULES = (Path(__file__).parents[3] / "docs/alerts.yml").read_text()
SELECTORS = re.findall(r"(?:rate|increase)\((\w+)(?:\{(.*?)\})?\[", RULES)


def scrape(default, named, name, matchers):
    """Return the value of each series that a selector matches."""
    text = b"".join(render_metrics(collect_all(default, {"shop": named}))).decode()
    patterns = re.findall(r'(\w+)=~?"(.*?)"', matchers)
    return {
        frozenset(sample.labels.items()): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if sample.name == name and all(re.fullmatch(value, sample.labels[key]) for key, value in patterns)
    }


@pytest.mark.parametrize(("name", "matchers"), SELECTORS)
def test_series_is_at_zero_before_its_first_event(name, matchers):
    services = ServiceMetrics(), ServiceMetrics()
    before = scrape(*services, name, matchers)

    for metrics in services:
        metrics.record_request("Server-1", 507, 5.0)
        metrics.remove_replica("Server-1")
        metrics.replacements.inc()
        metrics.deployments.labels(DeploymentStage.FAILED).inc()
        metrics.deployments.labels(DeploymentStage.ROLLED_BACK).inc()
        metrics.counters.retries_denied += 1
        metrics.counters.record_lag(0.5)

    after = scrape(*services, name, matchers)
    assert before == dict.fromkeys(after, 0)
    assert any(after.values())
