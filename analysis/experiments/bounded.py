"""Bounded loads: how the load factor affects the busiest replica when some keys are hot."""

import asyncio
import math
import random
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import accumulate, pairwise
from statistics import fmean
from typing import Any

from matplotlib.figure import Figure

from analysis import plots, repeats
from analysis.context import ExperimentContext
from analysis.experiment_system import ExperimentSystem, run_system
from analysis.load.generator import LoadProfile, LoadTarget, run_load
from analysis.repeats import Difference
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
    "replica when its owner is at the bound. A lower factor is meant to trade affinity for an even load. The table has "
    "no latencies, because the replicas share the same cores, so that relieving one of them adds no capacity."
)


async def run(context: ExperimentContext) -> dict[str, Any]:
    """Measure every load factor several times. Within a run, all factors get the same requests."""
    # A full experiment starts 15 fleets, so each gets only half of the requests.
    requests = context.requests if context.quick else context.requests // 2
    factors = LOAD_FACTORS[::2] if context.quick else LOAD_FACTORS
    weights = list(accumulate(1 / rank**ZIPF_EXPONENT for rank in range(1, KEYS + 1)))
    ring = Ring.build("default", range(1, REPLICAS + 1))

    runs = []
    for run_number, seed in enumerate(repeats.list_seeds(context)):
        ranks = random.Random(seed).choices(range(KEYS), cum_weights=weights, k=requests)
        keys = [f"key-{rank}" for rank in ranks]
        owners = {key: f"Server-{ring.owner(key)}" for key in set(keys)}

        measurements = [partial(_measure, context, float(factor), keys, owners) for factor in factors]
        runs.append(await repeats.measure_in_alternating_order(measurements, run_number))

    return {"requests": requests, "cases": repeats.merge_runs(runs)}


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
    """Plot what each load factor gains for the busiest replica, and what it costs in spillover."""
    figure, (left, right) = plots.create_panels(1, 2, "Popular keys (Zipf, s = 1): effect of the load factor")
    cases = result["cases"]
    names = [_format_factor(case["factor"]) for case in cases]

    peaks = [repeats.list_values(case, "peak_to_mean") for case in cases]
    plots.draw_medians(left, names, peaks, form="{:.2f}")
    left.set_title("Peak to mean")
    left.set_ylabel("load factor")

    spillover = [[share * 100 for share in repeats.list_values(case, "away")] for case in cases]
    plots.draw_medians(right, names, spillover, form="{:.1f}")
    right.set_title("Spillover, % of requests")
    return {"bounded": figure}


def format_result(result: dict[str, Any]) -> str:
    lines = [
        f"Load: {result['requests']:,} requests for {KEYS:,} keys from {CLIENTS} clients in a closed loop, on {REPLICAS} replicas. "
        "The popularity of the n-th key is proportional to 1/n. *Peak to mean* compares the requests of the busiest "
        "replica with the mean. *Spillover* is the share of requests served by a replica other than the owner of their "
        f"key. {repeats.describe_runs(result['cases'][0])}",
        "",
        "| load factor | peak to mean | spillover | bound | sampled peak in flight | failed |",
        "|---" * 6 + "|",
    ]
    for case in result["cases"]:
        peak, spillover, in_flight = (
            repeats.format_range(repeats.list_values(case, name), form)
            for name, form in (("peak_to_mean", ".2f"), ("away", ".1%"), ("peak_in_flight", ".0f"))
        )
        failed = sum(repeats.list_values(case, "failed"))
        lines.append(
            f"| {_format_factor(case['factor'])} | {peak} | {spillover} | {case['bound'] or '—'} | {in_flight} | {failed} |"
        )
    return "\n".join([*lines, "", EXPLANATION, "", _explain_samples(result["cases"])])


def _explain_samples(cases: Sequence[dict[str, Any]]) -> str:
    is_exceeded = any(
        max(repeats.list_values(case, "peak_in_flight")) > case["bound"] for case in cases if case["bound"]
    )
    return (
        "The *sampled peak in flight* is the highest count on one replica in `/lb/replicas`, read at most every "
        f"{SAMPLE_INTERVAL_SECONDS * 1000:g} ms. The samples miss the peaks between them, so they only check the bound, and do not rank "
        f"the factors. {'A sample **exceeded** its bound.' if is_exceeded else 'No sample exceeded its bound.'}"
    )


def format_conclusion(result: dict[str, Any]) -> str:
    cases = result["cases"]
    unbounded, tightest = cases[0], cases[-1]
    before, after = (repeats.compute_median(case, "peak_to_mean") for case in (unbounded, tightest))
    difference = repeats.compare_cases(tightest, unbounded, "peak_to_mean")
    sentences = [
        f"The busiest replica gets {before:.2f} times the mean without a bound, and {after:.2f} with a load factor of "
        f"{tightest['factor']:g}, which sends {repeats.compute_median(tightest, 'away'):.0%} of the requests to a replica that does not own their key.",
        repeats.describe_difference(difference),
    ]

    if difference is Difference.LOWER:
        steps_without_gain = [
            f"from {_format_factor(looser['factor'])} to {tighter['factor']:g}"
            for looser, tighter in pairwise(cases)
            if repeats.compare_cases(tighter, looser, "peak_to_mean") is not Difference.LOWER
        ]
        if steps_without_gain:
            sentences.append(f"The runs show no gain {' or '.join(steps_without_gain)}.")
        else:
            sentences.append("Each lower factor evens out the load further.")
    return " ".join(sentences)
