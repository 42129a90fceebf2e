"""Sends requests with random IDs through a real load balancer, and counts them by replica.

The experiments `a1`, `a2` and `a4` use this measurement, each with its own configurations (cases) and plots.

A load balancer runs one service per case. Process replicas run `slow_replica` without a delay, which responds
like the sample replica in a tenth of the time. Containers run the sample replica, a few cases at a time.
"""

import asyncio
import math
import shlex
import sys
from collections.abc import Iterable, Sequence
from statistics import fmean, pstdev
from typing import Any, NamedTuple

import aiohttp

from analysis.context import ExperimentContext
from analysis.experiment_system import START_TIMEOUT_SECONDS, ExperimentSystem, run_system
from analysis.load.generator import LoadProfile, LoadTarget, run_load
from loadbalancer.config.loader.custom_ring import generate_request_ids

CLIENTS = 64

CONTAINER_CASES = 3
"""How many cases share a load balancer on Docker. All 60 containers of A-4 would overload a laptop."""


class DistributionCase(NamedTuple):
    """A replica count and load balancer options for which to measure the distribution of requests.

    Args:
        label: The name in plots and tables.
        options: Extra `serve` options, as alternating names and values.
    """

    label: str
    replicas: int
    options: Sequence[str] = ()


def build_unbounded_cases(label: str, rings: Iterable[str], sizes: Sequence[int]) -> list[DistributionCase]:
    """Return a case without bounded loads for each distinct `--ring` value and each replica count.

    `label` is a format string that may use `{ring}` and `{n}`.
    """
    return [
        DistributionCase(label.format(ring=ring, n=n), n, ("--ring", ring, "--load-factor", "0"))
        for ring in dict.fromkeys(rings)
        for n in sizes
    ]


async def measure_spread(
    context: ExperimentContext, cases: Sequence[DistributionCase]
) -> list[dict[str, Any]]:
    """Send the same requests to one service per case. Return each case's request counts and their statistics.

    If a replica leaves the rotation during a case, a warning is added for that case only.
    """
    size = CONTAINER_CASES if context.backend == "docker" else max(len(cases), 1)
    batches = [cases[start : start + size] for start in range(0, len(cases), size)]
    return [row for batch in batches for row in await _measure_batch(context, batch)]


async def _measure_batch(
    context: ExperimentContext, cases: Sequence[DistributionCase]
) -> list[dict[str, Any]]:
    environment: dict[str, str] = {}
    for index, (_, replicas, options) in enumerate(cases):
        values = {"path": f"/c{index}", "strip-path": "true", "replicas": str(replicas)}
        if context.backend == "process":
            values["command"] = f"{shlex.quote(sys.executable)} -m analysis.slow_replica"
        # Replicas are named after their service instead of `Server`.
        values |= {
            name.removeprefix("--"): value.replace("Server-", f"c{index}-") if name == "--weights" else value
            for name, value in zip(options[::2], options[1::2], strict=True)
        }
        prefix = f"LB_SERVICE_C{index}_"
        environment |= {prefix + name.replace("-", "_").upper(): value for name, value in values.items()}
    async with run_system(context.backend, 0, (), environment) as system:
        try:
            await _wait_until_up(system, sum(case.replicas for case in cases))
        except TimeoutError:
            context.warnings.append(f"not all replicas were up after {START_TIMEOUT_SECONDS:g} s")
        return [await _count_responses(context, system, index, case) for index, case in enumerate(cases)]


async def _wait_until_up(system: ExperimentSystem, replicas: int) -> None:
    async with asyncio.timeout(START_TIMEOUT_SECONDS):
        while True:
            async with system.request("GET", "/lb/services") as response:
                services = (await response.json())["message"]["services"]
            if sum(service["up"] for service in services) >= replicas:
                return
            await asyncio.sleep(0.1)


async def _count_responses(
    context: ExperimentContext, system: ExperimentSystem, index: int, case: DistributionCase
) -> dict[str, Any]:
    label, replicas, _ = case
    ids = generate_request_ids(context.requests, context.seed)
    target = LoadTarget.parse(system.url(f"/c{index}/home"))
    load = LoadProfile(context.requests, CLIENTS)
    with context.progress_bar(label, context.requests) as bar:
        record = await run_load(
            target, load, make=lambda number: target.build_get(ids[number]), progress=bar.set_progress
        )
    if record.errors:
        failed = ", ".join(f"{count:,} {reason}" for reason, count in record.errors.items())
        context.warnings.append(f"{label}: some requests failed and are not counted ({failed})")
        context.warnings += [f"{label}: {problem}" for problem in await _fetch_problems(system, f"c{index}")]
    await system.warn_about_outages(context, label, f"/lb/services/c{index}")
    by_replica = record.count_by_replica()
    counts = [by_replica.get(f"c{index}-{number}", 0) for number in range(1, replicas + 1)]
    return {"label": label, "replicas": replicas, "counts": counts, **compute_statistics(counts)}


async def _fetch_problems(system: ExperimentSystem, service: str) -> list[str]:
    """Return what `status` reports about a service, such as the line at which its policy file has failed."""
    try:
        async with system.request("GET", "/lb/status", raise_for_status=True) as response:
            problems = (await response.json())["message"]["problems"]
    except aiohttp.ClientError:
        return []  # `warn_about_outages` reports a load balancer that has exited.
    return [problem["trouble"] for problem in problems if service in problem["services"]]


def compute_statistics(counts: Sequence[int]) -> dict[str, float]:
    """Return the mean, standard deviation, peak-to-mean ratio and chi-square test of per-replica counts."""
    mean = fmean(counts)
    return {
        "mean": mean,
        "deviation": pstdev(counts),
        "peak_to_mean": max(counts) / (mean or 1),
        "chi_square": sum((count - mean) ** 2 for count in counts) / (mean or 1),
        "chi_square_bound": chi_square_critical_value(len(counts) - 1),
    }


def chi_square_critical_value(degrees: int) -> float:
    """Return the critical value of chi-square at the 1 % level. `degrees` is the replica count minus one.

    The approximation is within 2 % of the published tables (Wilson, Hilferty, "The Distribution of
    Chi-Square", 1931).
    """
    if degrees == 0:
        return 0.0
    spread = 2 / (9 * degrees)
    return degrees * (1 - spread + 2.3263 * math.sqrt(spread)) ** 3
