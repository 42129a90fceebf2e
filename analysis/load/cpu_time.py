"""Reads how much CPU time a running load balancer has used, from its Prometheus metrics."""

import asyncio

import aiohttp
from prometheus_client.parser import text_string_to_metric_families
from yarl import URL

TIMEOUT_SECONDS = 5.0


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


async def fetch_cpu_seconds(url: str) -> float | None:
    """Return the CPU time of the load balancer that serves `url`, or None if that cannot be read.

    The server may be another program, or may protect its metrics with a token or a separate address.
    """
    metrics_url = URL(url).with_path("/lb/metrics")
    try:
        async with (
            asyncio.timeout(TIMEOUT_SECONDS),
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=None)) as session,
            session.get(metrics_url, ssl=False, allow_redirects=False) as response,
        ):
            if response.status != 200:
                return None
            return parse_cpu_seconds(await response.text())
    except (OSError, ValueError, aiohttp.ClientError):
        return None
