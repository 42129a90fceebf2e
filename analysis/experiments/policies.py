"""Policies: latency with each policy when one replica is ten times slower than the others."""

import shlex
import sys
from typing import Any

from matplotlib.figure import Figure

from analysis import plots, repeats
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
"""The conclusion does not rank policies whose p99 is within this factor of the lowest, because so small a
difference may be chance.
"""

EXPLANATION = (
    "A policy that ignores the load sends the slow replica its full share. One that counts the requests in flight sends "
    "it fewer, because they stay there longer, but picks it again whenever it is idle. The p99 shows the slow replica's "
    "latency as long as that replica gets more than 1% of the requests. Only `peak-ewma` and `prequal` measure latency, "
    "so only they can avoid a replica that is idle but slow."
)

CASES = {
    "hash, unbounded": ("--load-factor", "0"),
    "hash, bounded": (),
    # With equal weights, weighted round robin is the same as round robin.
    **{policy: ("--policy", policy) for policy in POLICIES if policy != "weighted-round-robin"},
}


async def run(context: ExperimentContext) -> dict[str, Any]:
    """Measure latency under the same load with each policy. Replicas always run as `slow_replica` processes."""
    requests = max(context.requests // 5, 200)
    runs = [await _measure_policies(context, requests, seed) for seed in repeats.list_seeds(context)]
    return {"requests": requests, "cases": repeats.merge_runs(runs)}


async def _measure_policies(context: ExperimentContext, requests: int, seed: int) -> list[dict[str, Any]]:
    command = (
        f"env DELAY={SERVICE_SECONDS} SLOW=Server-1 {shlex.quote(sys.executable)} -m analysis.slow_replica"
    )
    cases = []
    for name, options in CASES.items():
        async with run_system("process", REPLICAS, ("--command", command, *options)) as system:
            target = LoadTarget.parse(system.url("/home"))
            load = LoadProfile(requests, concurrency=2_000, rate=RATE, warm_up=requests // 10, seed=seed)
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
    return cases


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
    shares = [repeats.compute_median(case, "slow_share") * 100 for case in result["cases"]]
    plots.draw_horizontal_bars(axes[0], names, shares, form="{:.1f}")
    axes[0].set_title("Slow replica's share, %")
    slowest = max(repeats.compute_median(case, "p99") for case in result["cases"]) * 1000
    for axis, percent in zip(axes[1:], ("p50", "p90", "p99"), strict=True):
        plots.draw_horizontal_bars(
            axis,
            names,
            [repeats.compute_median(case, percent) * 1000 for case in result["cases"]],
            form="{:.0f}",
        )
        axis.set_title(f"{percent} latency, ms")
        axis.set_xlim(0, 1.25 * slowest)
        axis.tick_params(labelleft=False)
    return {"policies": figure}


def format_result(result: dict[str, Any]) -> str:
    lines = [
        f"Load: {result['requests']:,} requests in an open loop, {RATE:g} per second, on {REPLICAS} replicas. Server-1 takes "
        f"{SERVICE_SECONDS * 10_000:g} ms for a request, the other four take {SERVICE_SECONDS * 1000:g} ms. "
        f"{repeats.describe_runs(result['cases'][0])}",
        "",
        "| policy | p50, ms | p90, ms | p99, ms | p99 of the healthy replicas, ms | share of the slow replica | failed |",
        "|---|---|---|---|---|---|---|",
    ]
    for case in result["cases"]:
        latencies = [
            repeats.format_range([seconds * 1000 for seconds in repeats.list_values(case, name)], ".0f")
            for name in ("p50", "p90", "p99", "healthy_p99")
        ]
        share = repeats.format_range(repeats.list_values(case, "slow_share"), ".1%")
        failed = sum(repeats.list_values(case, "failed"))
        lines.append(f"| {case['policy']} | {' | '.join(latencies)} | {share} | {failed} |")
    return "\n".join([*lines, "", EXPLANATION])


def format_conclusion(result: dict[str, Any]) -> str:
    p99s, shares = (
        {case["policy"]: repeats.compute_median(case, name) for case in result["cases"]}
        for name in ("p99", "slow_share")
    )
    best = [policy for policy, p99 in p99s.items() if p99 <= SIMILAR_LATENCY * min(p99s.values())]

    names = " or ".join(f"`{policy}`" for policy in best)
    best_runs = [run for case in result["cases"] if case["policy"] in best for run in repeats.list_runs(case)]
    p99, slow_share = (max(run[name] for run in best_runs) for name in ("p99", "slow_share"))
    return (
        f"With {names}, the p99 is at most {p99 * 1000:.0f} ms in every run, and the slow replica gets at most {slow_share:.1%} of the requests. "
        f"With `round-robin`, the medians are {p99s['round-robin'] * 1000:.0f} ms and {shares['round-robin']:.1%}."
    )
