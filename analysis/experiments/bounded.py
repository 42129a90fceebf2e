"""Bounded loads: how the load factor affects the busiest replica when some keys are hot."""

import asyncio
import math
import random
from collections.abc import Mapping, Sequence
from itertools import accumulate
from statistics import fmean
from typing import Any

from matplotlib.figure import Figure

from analysis import plots
from analysis.context import ExperimentContext
from analysis.experiment_system import ExperimentSystem, run_system
from analysis.load.generator import LoadProfile, LoadTarget, run_load
from loadbalancer.routing.ring import Ring

TITLE = "Bounded loads: popular keys"

REPLICAS = 5
CLIENTS = 64
KEYS = 1_000
ZIPF_EXPONENT = 1.0
"""The n-th key gets 1/n^ZIPF_EXPONENT times as many requests as the first."""

SAMPLE_INTERVAL_SECONDS = 0.02
"""How often the in-flight request counts are sampled."""

LOAD_FACTORS = ("0", "2", "1.5", "1.25", "1.1")

EXPLANATION = (
    "Without a bound, the owner of the most popular keys gets all their requests. With one, a request goes to another "
    "replica when its owner is at the bound. A lower factor therefore trades affinity for an even load. The table has "
    "no latencies, because the replicas share the same cores, so that relieving one of them adds no capacity."
)


async def run(context: ExperimentContext) -> dict[str, Any]:
    """Send the same requests with every load factor."""
    rng = random.Random(context.seed)
    weights = list(accumulate(1 / rank**ZIPF_EXPONENT for rank in range(1, KEYS + 1)))
    keys = [f"key-{rank}" for rank in rng.choices(range(KEYS), cum_weights=weights, k=context.requests)]
    ring = Ring.build("default", range(1, REPLICAS + 1))
    owners = {key: f"Server-{ring.owner(key)}" for key in set(keys)}
    factors = LOAD_FACTORS[::2] if context.quick else LOAD_FACTORS
    cases = [await _measure(context, float(factor), keys, owners) for factor in factors]
    return {"requests": context.requests, "cases": cases}


async def _measure(
    context: ExperimentContext, factor: float, keys: Sequence[str], owners: Mapping[str, str]
) -> dict[str, Any]:
    """Send one request per entry of `keys`, and return statistics on the balance of the load.

    `factor` is the load factor, where 0 means unbounded. `owners` maps each key to the replica that owns it
    on the hash ring.
    """
    peaks: dict[str, int] = {}
    async with run_system(context.backend, REPLICAS, ("--load-factor", f"{factor:g}")) as system:
        target = LoadTarget.parse(system.url("/home"))
        with context.progress_bar(f"load factor {_format_factor(factor)}", len(keys)) as bar:
            sampling = asyncio.create_task(_sample(system, peaks))
            record = await run_load(
                target,
                LoadProfile(len(keys), CLIENTS, seed=context.seed),
                make=lambda number: target.build_get(keys[number]),
                progress=bar.set_progress,
            )
            sampling.cancel()
            await asyncio.gather(sampling, return_exceptions=True)
        await system.warn_about_outages(context, f"load factor {_format_factor(factor)}")
    displaced = sum(
        record.replicas[replica] != owners[keys[number]]
        for number, replica in zip(record.number, record.replica, strict=True)
        if replica
    )
    counts = record.count_by_replica()
    return {
        "factor": factor,
        "bound": in_flight_limit(factor),
        "peak_in_flight": max(peaks.values()),
        "away": displaced / len(record.number),
        "peak_to_mean": max(counts.values()) / fmean(counts.values()),
        "failed": record.summarize()["failed"],
    }


def in_flight_limit(factor: float) -> int | None:
    """Return how many in-flight requests bounded loads allow per replica at full load, or None if `factor` is
    0.

    The limit is ⌈c m / n⌉ for load factor c, m clients and n replicas (Mirrokni, Thorup, Zadimoghaddam,
    "Consistent Hashing with Bounded Loads", 2016).
    """
    return math.ceil(factor * CLIENTS / REPLICAS - 1e-9) if factor else None


async def _sample(system: ExperimentSystem, peaks: dict[str, int]) -> None:
    """Poll the replicas until cancelled, and keep each one's highest in-flight request count in `peaks`."""
    while True:
        for replica in await system.replicas():
            peaks[replica["hostname"]] = max(peaks.get(replica["hostname"], 0), replica["in_flight"])
        await asyncio.sleep(SAMPLE_INTERVAL_SECONDS)


def _format_factor(factor: float) -> str:
    return f"{factor:g}" if factor else "off"


def plot(result: dict[str, Any]) -> dict[str, Figure]:
    """Plot each load factor's peak in-flight requests, busiest replica and spillover."""
    figure, axes = plots.create_panels(1, 3, "Popular keys (Zipf, s = 1): effect of the load factor")
    names = [_format_factor(case["factor"]) for case in result["cases"]]
    plots.draw_bars(axes[0], names, [case["peak_in_flight"] for case in result["cases"]])
    axes[0].set_title(f"Peak in flight on one replica\n({CLIENTS} in all)")
    plots.draw_bars(axes[1], names, [case["peak_to_mean"] for case in result["cases"]], form="{:.2f}")
    axes[1].set_title("Peak to mean")
    plots.draw_bars(axes[2], names, [case["away"] * 100 for case in result["cases"]], form="{:.1f}")
    axes[2].set_title("Spillover, % of requests")
    for axis in axes:
        axis.set_xlabel("load factor")
    return {"bounded": figure}


def format_result(result: dict[str, Any]) -> str:
    lines = [
        f"Load: {result['requests']:,} requests for {KEYS:,} keys from {CLIENTS} clients in a closed loop, on {REPLICAS} replicas. "
        "The popularity of the n-th key is proportional to 1/n. *Peak in flight* is the highest count on one replica in "
        f"`/lb/replicas`, read every {SAMPLE_INTERVAL_SECONDS * 1000:g} ms. *Spillover* is the share of requests served by a replica other than the "
        "owner of their key. *Peak to mean* compares the requests of the busiest replica with the mean.",
        "",
        "| load factor | bound | peak in flight | spillover | peak to mean | failed |",
        "|---" * 6 + "|",
    ]
    for case in result["cases"]:
        lines.append(
            f"| {_format_factor(case['factor'])} | {case['bound'] or '—'} | {case['peak_in_flight']} | {case['away']:.1%} | {case['peak_to_mean']:.2f} "
            f"| {case['failed']} |"
        )
    return "\n".join([*lines, "", EXPLANATION])


def format_conclusion(result: dict[str, Any]) -> str:
    unbounded, tightest = result["cases"][0], result["cases"][-1]
    return (
        f"A load factor of {tightest['factor']:g} takes the busiest replica from {unbounded['peak_to_mean']:.2f} to "
        f"{tightest['peak_to_mean']:.2f} times the mean, at the cost of sending {tightest['away']:.0%} of the requests "
        "to a replica that does not own their key."
    )
