"""Simulator validation: send the same requests to a simulated fleet and to a real load balancer.

Both get the same arrival times, keys, service times and replica concurrency. The results differ by what the
simulation omits: the load balancer's own processing time, the network, and CPU contention.
"""

import os
import random
import shlex
import sys
from typing import Any

from matplotlib.figure import Figure

from analysis import plots
from analysis.context import ExperimentContext
from analysis.experiment_system import ExperimentError, run_system
from analysis.load.generator import LoadProfile, LoadTarget, run_load
from analysis.load.record import percentile
from analysis.simulation.fleet_requests import RequestBatch
from analysis.simulation.fleet_simulation import FleetSimulation, FleetSimulationSettings
from loadbalancer.config.loader.custom_ring import generate_request_ids
from loadbalancer.routing.keys import ClientKey

TITLE = "Simulated against real: shares and latencies"

SIZES = (3, 10)
RATE = 40.0
"""Requests per second."""

CONCURRENCY = 2
"""How many requests a replica handles concurrently. With many slots, none would queue under any policy."""

UTILIZATION = 0.8
"""The mean fraction of a replica's request slots that are busy. The mean service time is derived from it."""

POLICIES = {
    "consistent-hash": (),
    "round-robin": ("--policy", "round-robin"),
    "power-of-two": ("--policy", "power-of-two"),
}
"""The `serve` options of each policy. `power-of-two` is randomized, so even two real runs differ."""


async def run(context: ExperimentContext) -> dict[str, Any]:
    """Compare a simulated and a real fleet for each size and policy. The real replicas are always processes."""
    sizes = SIZES[:1] if context.quick else SIZES
    requests = max(context.requests // 10, 200)
    cases = [await _compare(context, size, policy, requests) for size in sizes for policy in POLICIES]
    return {"requests": requests, "real_time": _has_real_time_priority(), "cases": cases}


def _has_real_time_priority() -> bool:
    """Return whether this process has a real-time scheduling policy, as after `chrt --rr 1`."""
    return hasattr(os, "sched_getscheduler") and os.sched_getscheduler(0) in (os.SCHED_RR, os.SCHED_FIFO)


async def _compare(context: ExperimentContext, size: int, policy: str, requests: int) -> dict[str, Any]:
    """Send the same requests to a simulated and a real fleet of `size` replicas.

    Raises:
        ExperimentError: A request failed, so the counts are incomplete.
    """
    mean = UTILIZATION * CONCURRENCY * size / RATE
    batch = _generate_requests(requests, mean, context.seed)
    simulated = (
        FleetSimulation(FleetSimulationSettings(size, policy, concurrency=CONCURRENCY, seed=context.seed))
        .run([batch])
        .to_json()
    )
    command = f"env CONCURRENCY={CONCURRENCY} {shlex.quote(sys.executable)} -m analysis.slow_replica"
    options = ("--command", command, *POLICIES[policy])
    async with run_system("process", size, options) as system:
        target = LoadTarget.parse(system.url("/home"))
        load = LoadProfile(requests, concurrency=2_000, rate=RATE, seed=context.seed)
        with context.progress_bar(f"{size} replicas, {policy}", requests) as bar:
            record = await run_load(
                target,
                load,
                make=lambda number: LoadTarget(
                    target.host, target.port, target.tls, f"/home?seconds={batch.seconds[number]:.6f}"
                ).build_get(batch.keys[number]),
                progress=bar.set_progress,
            )
        await system.warn_about_outages(context, f"{size} replicas, {policy}")
    if record.errors:
        raise ExperimentError(f"{sum(record.errors.values())} requests failed: {dict(record.errors)}")
    names = [f"Server-{number}" for number in range(1, size + 1)]
    counted, latencies = record.count_by_replica(), record.latencies()
    return {
        "replicas": size,
        "policy": policy,
        "service_mean": mean,
        "real": {
            "shares": [counted.get(name, 0) / requests for name in names],
            "percentiles": {p: percentile(latencies, float(p)) for p in ("50", "90", "99")},
        },
        "simulated": {
            "shares": [simulated["by_replica"][name] / requests for name in names],
            "percentiles": {p: simulated["latency"]["percentiles"][p] for p in ("50", "90", "99")},
        },
    }


def _generate_requests(requests: int, mean: float, seed: int) -> RequestBatch:
    """Generate requests with exponential service times of mean `mean` seconds.

    The arrival times match those that the load generator draws from the same seed.
    """
    arrivals, rng = random.Random(seed), random.Random(f"service times {seed}")
    times, now = [], 0.0
    for _ in range(requests):
        now += arrivals.expovariate(RATE)
        times.append(now)
    keys = [ClientKey(key) for key in generate_request_ids(requests, seed)]
    return RequestBatch(times, keys, [rng.expovariate(1 / mean) for _ in range(requests)])


def share_error(case: dict[str, Any]) -> float:
    """Return the largest difference between the simulated and the real share of requests of any replica."""
    pairs = zip(case["real"]["shares"], case["simulated"]["shares"], strict=True)
    differences: list[float] = [abs(real - simulated) for real, simulated in pairs]
    return max(differences)


def percentile_error(case: dict[str, Any], percent: str) -> float:
    """Return the relative error of a simulated latency percentile, such as "99", against the real one."""
    real: float = case["real"]["percentiles"][percent]
    simulated: float = case["simulated"]["percentiles"][percent]
    return simulated / real - 1


def plot(result: dict[str, Any]) -> dict[str, Figure]:
    """Plot real against simulated results: requests per replica under consistent hashing, and latencies."""
    figure, axes = plots.create_panels(
        1, 2, "The same requests on simulated and on real replicas", height=3.6
    )
    hashed = [case for case in result["cases"] if case["policy"] == "consistent-hash"][-1]
    numbers = range(1, hashed["replicas"] + 1)
    for shift, kind in ((-0.2, "real"), (0.2, "simulated")):
        shares = [share * 100 for share in hashed[kind]["shares"]]
        axes[0].bar([number + shift for number in numbers], shares, width=0.38, label=kind)
    axes[0].set_title("Share of requests with consistent-hash, %")
    axes[0].set_xticks(numbers)
    axes[0].set_xlabel("replica")
    axes[0].margins(y=0.18)
    axes[0].grid(axis="x", visible=False)
    axes[0].legend(fontsize=8, loc="upper right", ncols=2)
    names = [f"{case['policy']}, N = {case['replicas']}" for case in result["cases"]]
    for percent, style in (("50", "C2o"), ("99", "C3^")):
        errors = [percentile_error(case, percent) * 100 for case in result["cases"]]
        axes[1].plot(errors, names, style, label=f"p{percent}")
    axes[1].axvline(0, color="black", linewidth=0.8)
    axes[1].set_ylim(len(names) - 0.5, -1.5)  # The empty first row holds the legend.
    axes[1].set_title("Error of the simulated latency")
    axes[1].set_xlabel("% of the real latency")
    axes[1].legend(fontsize=8, loc="upper center", ncols=2, frameon=True)
    return {"simulated": figure}


def format_result(result: dict[str, Any]) -> str:
    lines = [
        f"Load: {result['requests']:,} requests in an open loop, {RATE:g} per second. Each replica works on {CONCURRENCY} requests "
        f"at once and queues the others. The replicas are {UTILIZATION:.0%} utilized, so the policy decides how long requests queue. "
        "The client supplies the keys, and service times are exponential. `python -m analysis fleet-simulation` and the real load balancer get the same "
        "arrivals, keys and service times. The simulation has the load balancer's own policy, ring and bounds, and leaves out "
        "its time and the network. `power-of-two` draws at random, so its shares differ also between two real runs.",
        "",
        "All processes had real-time priority, because other programs used the cores as well: without it, the real latencies "
        "also measure the wait for a core."
        if result["real_time"]
        else "All processes had the usual priority. If other programs use the cores as well, the real latencies also measure "
        "the wait for a core.",
        "",
        "| policy | replicas | mean service, ms | p50, ms: real | simulated | difference | p99, ms: real | simulated | difference | largest difference of a share, points |",
        "|---|---|---|---|---|---|---|---|---|---|",
    ]
    for case in result["cases"]:
        cells = []
        for percent in ("50", "99"):
            real, simulated = (case[kind]["percentiles"][percent] * 1000 for kind in ("real", "simulated"))
            cells += [f"{real:.1f}", f"{simulated:.1f}", f"{percentile_error(case, percent):+.1%}"]
        lines.append(
            f"| {case['policy']} | {case['replicas']} | {case['service_mean'] * 1000:.0f} | {' | '.join(cells)} "
            f"| {share_error(case) * 100:.2f} |"
        )
    return "\n".join(lines)


def format_conclusion(result: dict[str, Any]) -> str:
    median, tail = (max(abs(percentile_error(case, p)) for case in result["cases"]) for p in ("50", "99"))
    share = max(map(share_error, result["cases"]))
    size = result["cases"][-1]["replicas"]
    medians = {
        case["policy"]: case["real"]["percentiles"]["50"] * 1000
        for case in result["cases"]
        if case["replicas"] == size
    }
    best, *_, worst = sorted(medians, key=medians.__getitem__)
    return (
        f"On {size} real replicas, the median latency ranges from {medians[best]:,.0f} ms with `{best}` to {medians[worst]:,.0f} ms with `{worst}`. "
        "That is a single run with one sequence of requests, so it does not rank the policies. "
        f"In these runs, the simulation predicts the median latency within {median:.1%}, the p99 within {tail:.1%}, and each replica's "
        f"share of the requests within {share * 100:.1f} percentage points."
    )
