"""A-4: whether other hash functions spread the requests more evenly than the coursework's.

The measured counts are checked against the published ones, and against each ring's exact shares.
"""

import math
from typing import Any

from matplotlib.figure import Figure

from analysis import plots, request_distribution
from analysis.context import ExperimentContext
from analysis.coursework_results import PUBLISHED_COUNTS, REQUESTS, SOURCE, exact_share, measure_longest_arc
from analysis.request_distribution import DistributionCase
from loadbalancer.config.loader.custom_ring import parse_ring_option
from loadbalancer.routing.ring import PRESETS, Ring

TITLE = "A-4: other hash functions"

QUESTION = "Do other hash functions help?"

ARC_REPLICAS = 3
"""The number of replicas for which the longest arc of each ring is shown, as in A-1."""

MAX_STANDARD_DEVIATIONS = 4.0
"""How many binomial standard deviations a request count may be from its expected value and still match it."""


def build_cases(context: ExperimentContext) -> list[DistributionCase]:
    """Return a case for every replica count on each of the coursework's rings.

    With `--ring`, the cases use that ring and `classic` instead.
    """
    rings = (context.ring, "classic") if context.ring else PUBLISHED_COUNTS
    return request_distribution.build_unbounded_cases("{ring}, N = {n}", rings, context.sizes)


async def run(context: ExperimentContext) -> dict[str, Any]:
    """Measure the requests per replica on each ring, and add the published counts and the computed shares."""
    specs, rows = build_cases(context), []
    for spec, case in zip(specs, await request_distribution.measure_spread(context, specs), strict=True):
        name, n = spec.options[spec.options.index("--ring") + 1], spec.replicas
        published = PUBLISHED_COUNTS[name][n - 2] if name in PUBLISHED_COUNTS else []
        ring = Ring.build(parse_ring_option(name), range(1, n + 1))
        shares = list(exact_share(name, ring).values())
        rows.append(
            {
                **case,
                "ring": name,
                "published": published,
                "slot_share": [float(share) for share in ring.slot_share().values()],
                "id_share": shares,
                "noise": max_deviation(case["counts"], shares),
                "published_noise": max_deviation(published, shares) if published else 0.0,
            }
        )
    return {"requests": context.requests, "published_requests": REQUESTS, "cases": rows}


def max_deviation(counts: list[int], shares: list[float]) -> float:
    """Return the largest deviation of a count from its expectation, in binomial standard deviations.

    `counts` and `shares` hold each replica's request count and exact share, in the same order.
    """
    total = sum(counts)
    return max(
        abs(count - total * share) / (math.sqrt(total * share * (1 - share)) or 1)
        for count, share in zip(counts, shares, strict=True)
    )


def plot(result: dict[str, Any]) -> dict[str, Figure]:
    """Plot two charts for each hash ring.

    The upper one compares the measured, published and computed request counts of the largest fleet. The lower
    one shows the mean and standard deviation for each fleet size.
    """
    names = list(dict.fromkeys(case["ring"] for case in result["cases"]))
    figure, axes = plots.create_panels(
        2, len(names), "The classic rings: measured, published, computed", height=2.8
    )
    for axis, below, name in zip(axes, axes[len(names) :], names, strict=False):
        cases = [case for case in result["cases"] if case["ring"] == name]
        case = cases[-1]
        indexes = range(case["replicas"])
        expected = [share * result["requests"] for share in case["id_share"]]
        published = [count * result["requests"] / result["published_requests"] for count in case["published"]]
        for shift, values, label in (
            (-0.27, case["counts"], "measured"),
            (0, published, "published"),
            (0.27, expected, "computed"),
        ):
            axis.bar([n + 1 + shift for n in indexes], values or 0, width=0.25, label=label)
        axis.set_title(f"{name}, N = {case['replicas']}")
        axis.set_xlabel("server")
        axis.set_xticks([n + 1 for n in indexes])
        sizes = [case["replicas"] for case in cases]
        below.plot(sizes, [case["mean"] for case in cases], marker="o", label="mean load")
        below.plot(sizes, [case["deviation"] for case in cases], marker="s", label="standard deviation")
        below.set_xticks(sizes)
        below.set_xlabel("N")

    # One scale for all panels shows how much more even a variant is than `classic`.
    top = max(axis.get_ylim()[1] for axis in axes)
    for axis in axes:
        axis.set_ylim(0, top)

    axes[0].set_ylabel("requests")
    axes[len(names)].set_ylabel("requests per replica")
    axes[0].legend(fontsize=8)
    axes[len(names)].legend(fontsize=8)
    return {"a4": figure}


def format_result(result: dict[str, Any]) -> str:
    return "\n".join([*_format_peaks(result), "", _explain_peaks(), "", *_format_cases(result)])


def _compute_peaks(result: dict[str, Any]) -> dict[str, dict[int, float]]:
    """Return the exact ratio of the busiest replica's share to the mean, by ring and number of replicas."""
    peaks: dict[str, dict[int, float]] = {}
    for case in result["cases"]:
        peaks.setdefault(case["ring"], {})[case["replicas"]] = max(case["id_share"]) * case["replicas"]
    return peaks


def _format_peaks(result: dict[str, Any]) -> list[str]:
    peaks = _compute_peaks(result)
    sizes = list(peaks["classic"])
    lines = [
        "`classic-modified` has larger coefficients in both polynomials, and `classic-sha256` applies SHA-256 to the "
        "original ones. The table divides the busiest replica's share of all 6-digit ids by the mean, so the ideal is 1. "
        f"The *longest arc* is the largest number of slots that one virtual server owns, with {ARC_REPLICAS} replicas.",
        "",
        "| ring | longest arc | " + " | ".join(f"N = {size}" for size in sizes) + " |",
        "|---" * (2 + len(sizes)) + "|",
    ]
    for name, by_size in peaks.items():
        # The file of a custom ring may be gone when a stored result is formatted.
        arc = "—"
        if name in PRESETS:
            arc = str(measure_longest_arc(Ring.build(name, range(1, ARC_REPLICAS + 1))))
        lines.append(f"| {name} | {arc} | " + " | ".join(f"{by_size[size]:.2f}" for size in sizes) + " |")
    return lines


def _explain_peaks() -> str:
    points = PRESETS["classic"].virtual_servers
    return (
        "**Why they help, and why only partly.** Both variants scatter the virtual servers over the whole ring, which "
        f"removes the long arc of `classic`. But a replica still owns only {points} arcs of random length. Its share then "
        f"has a standard deviation of nearly 1/√{points} of the mean, or {1 / math.sqrt(points):.0%}, however good the hash function is. Chance "
        "therefore decides which of the two variants does better. An even spread needs more virtual servers, as on the "
        "ring `default` in A-1 and A-2."
    )


def _format_cases(result: dict[str, Any]) -> list[str]:
    lines = [
        "The next table checks the computed shares against real requests. " + SOURCE,
        "",
        f"Each case has {result['requests']:,} requests and `--load-factor 0`. *ids* is the exact share of all 6-digit ids "
        "that hash to each server. *slots* is the exact share of the ring's slots that belong to each server. The two differ "
        "on the rings that hash with squares, because squares modulo 512 are not spread evenly. "
        f"The noise of the random ids explains a distance of up to {MAX_STANDARD_DEVIATIONS:g} standard deviations from the expected count.",
        "",
        "| ring | N | measured | published | ids, % | slots, % |",
        "|---|---|---|---|---|---|",
    ]
    for case in result["cases"]:
        lines.append(
            f"| {case['ring']} | {case['replicas']} | {_format_counts(case['counts'])} | {_format_counts(case['published'])} "
            f"| {_format_shares(case['id_share'])} | {_format_shares(case['slot_share'])} |"
        )
    return [*lines, "", _format_agreement(result)]


def _format_agreement(result: dict[str, Any]) -> str:
    measured, published = (max(case[key] for case in result["cases"]) for key in ("noise", "published_noise"))
    verdict = "agree" if max(measured, published) <= MAX_STANDARD_DEVIATIONS else "do **not** agree"
    return (
        f"The counts {verdict} with the computed shares: measured counts are within {measured:.1f} standard deviations "
        f"of them, and published counts within {published:.1f}."
    )


def format_conclusion(result: dict[str, Any]) -> str:
    peaks = _compute_peaks(result)
    classic = peaks.pop("classic")
    is_better = {
        name: all(by_size[size] < classic[size] for size in classic) for name, by_size in peaks.items()
    }

    sentences = [f"On `classic`, the busiest replica gets up to {max(classic.values()):.2f} times the mean."]
    for name, by_size in peaks.items():
        verdict = "is more even" if is_better[name] else "is **not** more even"
        sentences.append(f"`{name}` {verdict} at every N, with up to {max(by_size.values()):.2f}.")
    if any(is_better.values()):
        sentences.insert(0, "Other hash functions help.")
    return " ".join(sentences)


def _format_counts(counts: list[int]) -> str:
    return ", ".join(str(count) for count in counts) or "—"


def _format_shares(shares: list[float]) -> str:
    return ", ".join(f"{share * 100:.1f}" for share in shares)
