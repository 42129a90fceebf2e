"""A-2: the mean and standard deviation of the load when the same requests go to two to six replicas."""

from typing import Any

from matplotlib.figure import Figure

from analysis import plots, request_distribution
from analysis.context import ExperimentContext
from analysis.request_distribution import DistributionCase

TITLE = "A-2: load by number of replicas"


def build_cases(context: ExperimentContext) -> list[DistributionCase]:
    """Return a case for every replica count, first without and then with bounded loads."""
    ring, sizes = context.ring or "default", context.sizes
    bounded = [DistributionCase(f"bounded, N = {n}", n, ("--ring", ring)) for n in sizes]
    return request_distribution.build_unbounded_cases("ring {ring}, N = {n}", [ring], sizes) + bounded


async def run(context: ExperimentContext) -> dict[str, Any]:
    measured, half = (
        await request_distribution.measure_spread(context, build_cases(context)),
        len(context.sizes),
    )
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
        left.plot(
            sizes, [max(case["counts"]) for case in result[name]], marker="s", linestyle="--", label=label
        )
    left.set_title("Requests per replica")
    for name, label, colour in (("hashed", "no bound", "C1"), ("bounded", "bounded loads", "C2")):
        right.plot(sizes, [case["deviation"] for case in result[name]], marker="s", color=colour, label=label)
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
        "(`--load-factor 0`), then with bounded loads (`--load-factor 1.25`).",
        "",
        "| N | mean | standard deviation, no bound | bounded | peak to mean, no bound | bounded |",
        "|---|---|---|---|---|---|",
    ]
    for unbounded, bounded in zip(result["hashed"], result["bounded"], strict=True):
        lines.append(
            f"| {unbounded['replicas']} | {unbounded['mean']:,.0f} | {unbounded['deviation']:.0f} | {bounded['deviation']:.0f} "
            f"| {unbounded['peak_to_mean']:.3f} | {bounded['peak_to_mean']:.3f} |"
        )
    return "\n".join(lines)


def format_conclusion(result: dict[str, Any]) -> str:
    first, last = result["hashed"][0], result["hashed"][-1]
    unbounded, bounded = (
        max(case["peak_to_mean"] for case in result[name]) - 1 for name in ("hashed", "bounded")
    )
    return (
        f"From {first['replicas']} to {last['replicas']} replicas, the mean load goes from {first['mean']:,.0f} to "
        f"{last['mean']:,.0f} requests, and the busiest replica exceeds it by at most {unbounded:.1%}, or by "
        f"{bounded:.1%} with bounded loads."
    )
