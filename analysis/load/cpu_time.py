"""Reads how much CPU time a running load balancer has used, from its Prometheus metrics."""

from prometheus_client.parser import text_string_to_metric_families

from analysis.load.metrics import MetricsError, fetch_metrics


def parse_cpu_seconds(metrics: str) -> float | None:
    """Return the load balancer's CPU time, or None if the metrics do not have all of it.

    Raises:
        ValueError: The text is not in the Prometheus format.
    """
    samples = [sample for family in text_string_to_metric_families(metrics) for sample in family.samples]

    # With `--workers`, other processes forward the requests, and the metric covers only the main process.
    if any(sample.labels.get("process") == "worker" and sample.value for sample in samples):
        return None

    for sample in samples:
        if sample.name == "process_cpu_seconds_total":
            return sample.value
    return None


async def fetch_cpu_seconds(url: str, token: str = "") -> float | None:
    """Return the CPU time of the load balancer that serves `url`, or None if that cannot be read.

    The server may be another program, or may protect its metrics with a token or a separate address.
    """
    try:
        return parse_cpu_seconds(await fetch_metrics(url, token))
    except (MetricsError, ValueError):
        return None
