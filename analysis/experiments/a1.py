"""A-1: the distribution of 10,000 requests over three replicas, for every ring and policy."""

import math
from typing import Any

from matplotlib.figure import Figure

from analysis import plots, request_distribution
from analysis.context import ExperimentContext
from analysis.coursework_results import list_occupied_slots, measure_longest_arc
from analysis.experiments import POLICIES
from analysis.request_distribution import DistributionCase
from loadbalancer.routing.ring import PRESETS, Ring

TITLE = "A-1: requests by replica, for every ring and policy"

QUESTION = "How evenly do three replicas share the requests?"

REPLICAS = 3

COLUMNS = 4
"""The number of plots per row."""

WEIGHTED = DistributionCase(
    "weighted 2:1:1", REPLICAS, ("--policy", "weighted-round-robin", "--weights", "Server-1=2")
)

SUMMARY_TITLES = {
    "ring classic": "Coursework's hash functions\n--ring classic --load-factor 0",
    "ring default": "Default ring\n--load-factor 0",
    "ring default, bounded": "Default ring with bounded loads\nno options",
}
"""The cases of the summary chart, which the project's README shows, with their titles."""


def build_cases(context: ExperimentContext) -> list[DistributionCase]:
    """Return one case for each hash ring preset and policy.

    With `--ring`, the cases are only the given ring, `classic` and `default`. A `--policy` comes first.
    """
    cases = _build_usual_cases(context)
    if context.policy:
        cases.insert(0, DistributionCase(f"policy {context.policy}", REPLICAS, ("--policy", context.policy)))
    return cases


def _build_usual_cases(context: ExperimentContext) -> list[DistributionCase]:
    if context.ring:
        return request_distribution.build_unbounded_cases(
            "ring {ring}", (context.ring, "classic", "default"), [REPLICAS]
        )
    cases = [
        *request_distribution.build_unbounded_cases("ring {ring}", PRESETS, [REPLICAS]),
        DistributionCase("ring default, bounded", REPLICAS),
    ]
    for name in POLICIES:
        cases.append(
            WEIGHTED if name in WEIGHTED.options else DistributionCase(name, REPLICAS, ("--policy", name))
        )
    return cases[: 2 * COLUMNS] if context.quick else cases


async def run(context: ExperimentContext) -> dict[str, Any]:
    return {
        "requests": context.requests,
        "cases": await request_distribution.measure_spread(context, build_cases(context)),
    }


def plot(result: dict[str, Any]) -> dict[str, Figure]:
    """Plot the requests per replica: a summary of the main rings, and then every ring and policy."""
    return {"a1-summary": _plot_summary(result), "a1": _plot_all(result)}


def _plot_summary(result: dict[str, Any]) -> Figure:
    cases = [case for case in result["cases"] if case["label"] in SUMMARY_TITLES]
    title = f"Requests per replica, out of {result['requests']:,}"
    figure, axes = plots.create_panels(1, len(cases), title, height=2.6)
    top = max(max(case["counts"]) for case in cases)
    for axis, case in zip(axes, cases, strict=True):
        plots.draw_bars(axis, [f"Server-{replica + 1}" for replica in range(REPLICAS)], case["counts"])
        axis.set_title(SUMMARY_TITLES[case["label"]], fontsize=10)
        axis.set_ylim(0, top * 1.15)
        axis.set_yticks([])
    return figure


def _plot_all(result: dict[str, Any]) -> Figure:
    title = f"{result['requests']:,} requests on {REPLICAS} replicas (dotted line: the mean)"
    figure, axes = plots.create_panels(
        math.ceil(len(result["cases"]) / COLUMNS), min(len(result["cases"]), COLUMNS), title, height=2.6
    )
    top = max(max(case["counts"]) for case in result["cases"])
    for number, (axis, case) in enumerate(zip(axes, result["cases"], strict=False)):
        plots.draw_bars(axis, [f"S{replica + 1}" for replica in range(REPLICAS)], case["counts"])
        label = _format_label(case, result["requests"])
        axis.set_title(f"{label}\npeak/mean {case['peak_to_mean']:.3f}", fontsize=8.5)
        axis.set_ylim(0, top * 1.1)
        axis.axhline(case["mean"], color="black", linewidth=0.8, linestyle=":")
        if number % COLUMNS:
            axis.tick_params(labelleft=False)
    for axis in axes[len(result["cases"]) :]:
        axis.set_axis_off()
    return figure


def _format_label(case: dict[str, Any], requests: int) -> str:
    failed = requests - sum(case["counts"])
    return f"{case['label']} ({failed:,} failed)" if failed > 0 else str(case["label"])


def format_result(result: dict[str, Any]) -> str:
    lines = [
        f"Load: {result['requests']:,} requests with random 6-digit ids, {request_distribution.CLIENTS} at a time, on {REPLICAS} replicas. "
        "Chi-square compares the counts with an even spread. If each request goes to a random replica, chi-square exceeds "
        f"{result['cases'][0]['chi_square_bound']:.1f} in one run of a hundred. The counts of bounded loads and of the policies "
        "that react to load depend on timing, so this single run does not rank them.",
        "",
        "| | Server-1 | Server-2 | Server-3 | peak to mean | chi-square |",
        "|---|---|---|---|---|---|",
    ]
    for case in result["cases"]:
        counts = " | ".join(f"{count:,}" for count in case["counts"])
        label = _format_label(case, result["requests"])
        lines.append(f"| {label} | {counts} | {case['peak_to_mean']:.3f} | {case['chi_square']:,.1f} |")
    paragraphs = [_name_uneven_cases(result["cases"]), _explain_classic_ring(), _explain_default_ring()]
    return "\n\n".join(["\n".join(lines), *paragraphs])


def _name_uneven_cases(cases: list[dict[str, Any]]) -> str:
    uneven = [f"*{case['label']}*" for case in cases if case["chi_square"] > case["chi_square_bound"]]
    if not uneven:
        return "Chance explains the counts of every row."
    return f"Only these rows are more uneven than chance explains: {', '.join(uneven)}."


def _explain_classic_ring() -> str:
    """Derive the busiest replica's share from the coursework's hash functions."""
    ring = Ring.build("classic", range(1, REPLICAS + 1))
    occupied = list_occupied_slots(ring)
    busiest = ring.slot_owner(occupied[0])

    # H is a polynomial, so the slots of consecutive IDs repeat after one round of the ring.
    key_slots = [ring.slot_of(str(request)) for request in range(ring.slots)]
    key_share = sum(ring.slot_owner(slot) == busiest for slot in key_slots) / len(key_slots)

    return (
        f"**Why `classic` is uneven.** Φ(i, j) = i² + j² + 2j + 25 yields only small numbers, so all {len(occupied)} virtual "
        f"servers lie between the slots {occupied[0]} and {occupied[-1]} of {ring.slots}. A request that hashes past the last one wraps "
        f"around to the first, which belongs to Server-{busiest}. That arc alone has {measure_longest_arc(ring)} slots, and "
        f"Server-{busiest} owns {float(ring.slot_share()[busiest]):.1%} of the ring in all. H(r) = r² + 2r + 17 reaches only "
        f"{len(set(key_slots))} of the slots, and not equally often, which turns that share into {key_share:.1%} of the ids. "
        "More requests would not even this out."
    )


def _explain_default_ring() -> str:
    return (
        f"The ring `default` gives each replica {PRESETS['default'].virtual_servers:,} virtual servers, spread over the whole ring, "
        "so the shares are nearly equal. The other built-in policies ignore the id, so they do not keep a key on one replica."
    )


def format_conclusion(result: dict[str, Any]) -> str:
    cases = {case["label"]: case for case in result["cases"]}
    classic, default = (max(cases[f"ring {name}"]["counts"]) for name in ("classic", "default"))
    return (
        f"With the coursework's hash functions, the busiest of {REPLICAS} replicas gets {classic / result['requests']:.0%} of the "
        f"requests, because the virtual servers crowd into one part of the ring. On the ring `default`, it gets "
        f"{default / result['requests']:.1%}."
    )
