"""A-2: the mean and standard deviation of the load when the same requests go to two to six replicas."""

import math
from dataclasses import replace
from statistics import median
from typing import Any

from matplotlib.figure import Figure

from analysis import plots, request_distribution
from analysis.context import ExperimentContext
from analysis.request_distribution import DistributionCase

TITLE = "A-2: load by number of replicas"

RUNS = 3
"""How often each case is measured, with other request IDs each time."""


def build_cases(context: ExperimentContext) -> list[DistributionCase]:
    """Return a case for every replica count, first without and then with bounded loads. The latter figure depends on timing, and is no limit."""
    ring, sizes = context.ring or "default", context.sizes
    bounded = [DistributionCase(f"bounded, N = {n}", n, ("--ring", ring)) for n in sizes]
    return request_distribution.build_unbounded_cases("ring {ring}, N = {n}", [ring], sizes) + bounded


async def run(context: ExperimentContext) -> dict[str, Any]:
    """Measure every case several times. A case holds its first run, and lists the others under `repeats`."""
    cases = build_cases(context)
    runs = [
        await request_distribution.measure_spread(replace(context, seed=context.seed + offset), cases)
        for offset in range(1 if context.quick else RUNS)
    ]
    measured = [{**first, "repeats": repeats} for first, *repeats in zip(*runs, strict=True)]
    half = len(context.sizes)
    return {
        "ring": context.ring or "default",
        "requests": context.requests,
        "hashed": measured[:half],
        "bounded": measured[half:],
    }


def _list_values(case: dict[str, Any], name: str) -> list[float]:
    """Return one statistic from each run of a case."""
    return [row[name] for row in (case, *case.get("repeats", ()))]


def _format_range(case: dict[str, Any], name: str, form: str) -> str:
    values = _list_values(case, name)
    if len(values) == 1:
        return f"{values[0]:{form}}"
    return f"{median(values):{form}} ({min(values):{form}} to {max(values):{form}})"


def plot(result: dict[str, Any]) -> dict[str, Figure]:
    """Plot the mean, maximum and standard deviation of the requests per replica against the replica count."""
    figure, (left, right) = plots.create_panels(1, 2, f"{result['requests']:,} requests on N replicas")
    sizes = [case["replicas"] for case in result["hashed"]]
    left.plot(sizes, [case["mean"] for case in result["hashed"]], marker="o", label="mean")
    for name, label in (("hashed", "busiest, no bound"), ("bounded", "busiest, bounded loads")):
        peaks = [median(_list_values(case, "peak_to_mean")) * case["mean"] for case in result[name]]
        left.plot(sizes, peaks, marker="s", linestyle="--", label=label)
    left.set_title("Requests per replica")
    for name, label, colour in (("hashed", "no bound", "C1"), ("bounded", "bounded loads", "C2")):
        deviations = [_list_values(case, "deviation") for case in result[name]]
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


def _describe_runs(result: dict[str, Any]) -> str:
    runs = len(_list_values(result["hashed"][0], "mean"))
    if runs == 1:
        return "Each figure comes from a single run, so the table shows no trend in the deviation."
    return f"Each case ran {runs} times with different ids. The table gives the median and the range."


def format_result(result: dict[str, Any]) -> str:
    lines = [
        f"The ring `{result.get('ring', 'default')}` spreads {result['requests']:,} requests over N replicas: first without a bound on the load "
        "(`--load-factor 0`), then with bounded loads (`--load-factor 1.25`). "
        f"{_describe_runs(result)} *By chance* is the standard deviation that random ids cause on a perfectly even ring. "
        "Without a bound, the ids alone decide the counts. With it, a replica that waits longer for a core gets fewer requests.",
        "",
        "| N | mean | standard deviation, by chance | no bound | bounded | peak to mean, no bound | bounded |",
        "|---|---|---|---|---|---|---|",
    ]
    for unbounded, bounded in zip(result["hashed"], result["bounded"], strict=True):
        cells = [
            _format_range(case, name, form)
            for name, form in (("deviation", ".0f"), ("peak_to_mean", ".3f"))
            for case in (unbounded, bounded)
        ]
        by_chance = math.sqrt(unbounded["mean"] * (1 - 1 / unbounded["replicas"]))  # Each count is binomial.
        lines.append(
            f"| {unbounded['replicas']} | {unbounded['mean']:,.0f} | {by_chance:.0f} | {' | '.join(cells)} |"
        )
    return "\n".join(lines)


def format_conclusion(result: dict[str, Any]) -> str:
    first, last = result["hashed"][0], result["hashed"][-1]
    unbounded, bounded = (
        max(max(_list_values(case, "peak_to_mean")) for case in result[name]) - 1
        for name in ("hashed", "bounded")
    )
    return (
        f"From {first['replicas']} to {last['replicas']} replicas, the mean load goes from {first['mean']:,.0f} to "
        f"{last['mean']:,.0f} requests. In these runs, the busiest replica exceeded it by at most {unbounded:.1%}, or by "
        f"{bounded:.1%} with bounded loads. The latter figure depends on timing, and is no limit."
    )
