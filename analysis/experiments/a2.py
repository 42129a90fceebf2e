"""A-2: the mean and standard deviation of the load when the same requests go to two to six replicas."""

import math
from dataclasses import replace
from statistics import median
from typing import Any

from matplotlib.figure import Figure

from analysis import plots, repeats, request_distribution
from analysis.context import ExperimentContext
from analysis.repeats import Difference
from analysis.request_distribution import DistributionCase

TITLE = "A-2: load by number of replicas"

QUESTION = "How does the load change from two to six replicas?"

EXPLANATION = (
    "The mean falls as 1/N, because the same requests go to more replicas. Without a bound, the ids alone decide "
    "the counts, so an even ring has about the deviation that chance causes. With a bound, a replica that waits "
    "longer for a core gets fewer requests. Those counts therefore depend on timing, and have no fixed limit."
)


def build_cases(context: ExperimentContext) -> list[DistributionCase]:
    """Return a case for every replica count, first without and then with bounded loads."""
    ring, sizes = context.ring or "default", context.sizes
    bounded = [DistributionCase(f"bounded, N = {n}", n, ("--ring", ring)) for n in sizes]
    return request_distribution.build_unbounded_cases("ring {ring}, N = {n}", [ring], sizes) + bounded


async def run(context: ExperimentContext) -> dict[str, Any]:
    """Measure every case several times, with other request IDs each time."""
    cases = build_cases(context)
    runs = [
        await request_distribution.measure_spread(replace(context, seed=seed), cases)
        for seed in repeats.list_seeds(context)
    ]
    measured = repeats.merge_runs(runs)

    half = len(context.sizes)
    return {
        "ring": context.ring or "default",
        "requests": context.requests,
        "hashed": measured[:half],
        "bounded": measured[half:],
    }


def plot(result: dict[str, Any]) -> dict[str, Figure]:
    """Plot the mean, maximum and standard deviation of the requests per replica against the replica count."""
    figure, (left, right) = plots.create_panels(1, 2, f"{result['requests']:,} requests on N replicas")
    sizes = [case["replicas"] for case in result["hashed"]]
    left.plot(sizes, [case["mean"] for case in result["hashed"]], marker="o", label="mean")
    for name, label in (("hashed", "busiest, no bound"), ("bounded", "busiest, bounded loads")):
        peaks = [repeats.compute_median(case, "peak_to_mean") * case["mean"] for case in result[name]]
        left.plot(sizes, peaks, marker="s", linestyle="--", label=label)
    left.set_title("Requests per replica")
    for name, label, colour in (("hashed", "no bound", "C1"), ("bounded", "bounded loads", "C2")):
        deviations = [repeats.list_values(case, "deviation") for case in result[name]]
        right.plot(sizes, list(map(median, deviations)), marker="s", color=colour, label=label)
        right.fill_between(
            sizes, list(map(min, deviations)), list(map(max, deviations)), color=colour, alpha=0.15
        )
    right.set_title("Standard deviation of requests per replica")
    for axis in (left, right):
        axis.set_xlabel("N")
        axis.set_xticks(sizes)
        axis.set_ylim(bottom=0)
        axis.legend()
    return {"a2": figure}


def format_result(result: dict[str, Any]) -> str:
    lines = [
        f"The ring `{result.get('ring', 'default')}` spreads {result['requests']:,} requests over N replicas: first without a bound on the load "
        "(`--load-factor 0`), then with bounded loads (`--load-factor 1.25`). "
        f"{repeats.describe_runs(result['hashed'][0])} *By chance* is the standard deviation that random ids cause on a perfectly even ring.",
        "",
        "| N | mean | standard deviation, by chance | no bound | bounded | peak to mean, no bound | bounded |",
        "|---|---|---|---|---|---|---|",
    ]
    for unbounded, bounded in zip(result["hashed"], result["bounded"], strict=True):
        cells = [
            repeats.format_range(repeats.list_values(case, name), form)
            for name, form in (("deviation", ".0f"), ("peak_to_mean", ".3f"))
            for case in (unbounded, bounded)
        ]
        by_chance = math.sqrt(unbounded["mean"] * (1 - 1 / unbounded["replicas"]))  # Each count is binomial.
        lines.append(
            f"| {unbounded['replicas']} | {unbounded['mean']:,.0f} | {by_chance:.0f} | {' | '.join(cells)} |"
        )
    return "\n".join([*lines, "", EXPLANATION])


def format_conclusion(result: dict[str, Any]) -> str:
    first, last = result["hashed"][0], result["hashed"][-1]
    unbounded, bounded = (
        max(max(repeats.list_values(case, "peak_to_mean")) for case in result[name]) - 1
        for name in ("hashed", "bounded")
    )
    return (
        f"From {first['replicas']} to {last['replicas']} replicas, the mean load goes from {first['mean']:,.0f} to "
        f"{last['mean']:,.0f} requests. In these runs, the busiest replica exceeded it by at most {unbounded:.1%}, or by "
        f"{bounded:.1%} with bounded loads. {_compare_bounds(result)}"
    )


def _compare_bounds(result: dict[str, Any]) -> str:
    """Return a sentence that says at which N bounded loads change the busiest replica's load."""
    differences = {
        bounded["replicas"]: repeats.compare_cases(bounded, unbounded, "peak_to_mean")
        for unbounded, bounded in zip(result["hashed"], result["bounded"], strict=True)
    }
    if Difference.UNKNOWN in differences.values():
        return repeats.describe_difference(Difference.UNKNOWN)

    effects = [
        f"{difference.value} at N = {size}"
        for size, difference in differences.items()
        if difference is not Difference.NOISE
    ]
    if not effects:
        return "At every N, the difference is within the noise."
    return f"Beyond the noise, the bounded peak is only {' and '.join(effects)}."
