"""Policies: latency with each policy when one replica is ten times slower than the others."""

import shlex
import sys
from typing import Any

from matplotlib.figure import Figure

from analysis import plots
from analysis.context import ExperimentContext
from analysis.experiment_system import run_system
from analysis.experiments import POLICIES
from analysis.load.generator import LoadProfile, LoadTarget, run_load
from analysis.load.record import LoadRecord, percentile

TITLE = "Policies: one slow replica"

REPLICAS = 5
SERVICE_SECONDS = 0.010
"""The time that each replica except the slow one takes per request."""

RATE = 400.0
"""Requests per second."""

SIMILAR_LATENCY = 1.5
"""The conclusion does not rank policies whose p99 is within this factor of the lowest, because it has only one
run of each.
"""

CASES = {
    "hash, unbounded": ("--load-factor", "0"),
    "hash, bounded": (),
    **{policy: ("--policy", policy) for policy in POLICIES},
}


async def run(context: ExperimentContext) -> dict[str, Any]:
    """Measure latency under the same load with each policy. Replicas always run as `slow_replica` processes."""
    command = (
        f"env DELAY={SERVICE_SECONDS} SLOW=Server-1 {shlex.quote(sys.executable)} -m analysis.slow_replica"
    )
    requests = max(context.requests // 4, 200)
    cases = []
    for name, options in CASES.items():
        async with run_system("process", REPLICAS, ("--command", command, *options)) as system:
            target = LoadTarget.parse(system.url("/home"))
            load = LoadProfile(
                requests, concurrency=2_000, rate=RATE, warm_up=requests // 10, seed=context.seed
            )
            with context.progress_bar(name, requests) as bar:
                record = await run_load(target, load, progress=bar.set_progress)
            await system.warn_about_outages(context, name)
        summary = record.summarize()
        cases.append(
            {
                "policy": name,
                "p50": summary["percentiles"]["50"],
                "p90": summary["percentiles"]["90"],
                "p99": summary["percentiles"]["99"],
                "healthy_p99": _p99_of_healthy(record),
                "failed": summary["failed"],
                "slow_share": summary["replicas"].get("Server-1", 0) / requests,
            }
        )
    return {"requests": requests, "cases": cases}


def _p99_of_healthy(record: LoadRecord) -> float:
    """Return the 99th latency percentile in seconds, excluding the slow replica."""
    slow = record.replicas.index("Server-1") if "Server-1" in record.replicas else 0
    responses = zip(record.seconds, record.status, record.replica, strict=True)
    return percentile(
        sorted(latency for latency, status, replica in responses if status == 200 and replica != slow), 99.0
    )


def plot(result: dict[str, Any]) -> dict[str, Figure]:
    """Plot the latency percentiles and the slow replica's share of requests."""
    figure, axes = plots.create_panels(1, 4, "One of five replicas is ten times slower", height=3.0)
    names = [case["policy"] for case in result["cases"]]
    shares = [case["slow_share"] * 100 for case in result["cases"]]
    plots.draw_horizontal_bars(axes[0], names, shares, form="{:.1f}")
    axes[0].set_title("Slow replica's share, %")
    slowest = max(case["p99"] for case in result["cases"]) * 1000
    for axis, percent in zip(axes[1:], ("p50", "p90", "p99"), strict=True):
        plots.draw_horizontal_bars(
            axis, names, [case[percent] * 1000 for case in result["cases"]], form="{:.0f}"
        )
        axis.set_title(f"{percent} latency, ms")
        axis.set_xlim(0, 1.25 * slowest)
        axis.tick_params(labelleft=False)
    return {"policies": figure}


def format_result(result: dict[str, Any]) -> str:
    lines = [
        f"Load: {result['requests']:,} requests in an open loop, {RATE:g} per second, on {REPLICAS} replicas. Server-1 takes "
        f"{SERVICE_SECONDS * 10_000:g} ms for a request, the other four take {SERVICE_SECONDS * 1000:g} ms.",
        "",
        "| policy | p50, ms | p90, ms | p99, ms | p99 of the healthy replicas, ms | share of the slow replica | failed |",
        "|---|---|---|---|---|---|---|",
    ]
    for case in result["cases"]:
        lines.append(
            f"| {case['policy']} | {case['p50'] * 1000:.1f} | {case['p90'] * 1000:.1f} | {case['p99'] * 1000:.1f} "
            f"| {case['healthy_p99'] * 1000:.1f} | {case['slow_share']:.1%} | {case['failed']} |"
        )
    return "\n".join(lines)


def format_conclusion(result: dict[str, Any]) -> str:
    lowest = min(case["p99"] for case in result["cases"])
    best = [case for case in result["cases"] if case["p99"] <= SIMILAR_LATENCY * lowest]
    baseline = next(case for case in result["cases"] if case["policy"] == "round-robin")

    names = " or ".join(f"`{case['policy']}`" for case in best)
    p99, slow_share = (max(case[key] for case in best) for key in ("p99", "slow_share"))
    return (
        f"With {names}, the p99 is at most {p99 * 1000:.0f} ms, and the slow replica gets {slow_share:.1%} of the requests. "
        f"With `round-robin`, the figures are {baseline['p99'] * 1000:.0f} ms and {baseline['slow_share']:.1%}."
    )
