"""The section of the report on why bounded loads are the default. It collects other experiments' results."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from analysis import repeats
from loadbalancer.config.settings import Settings
from loadbalancer.routing.policies import MIN_CLIENT_KEY_BOUND

DEFAULT_FACTOR: float = Settings.model_fields["load_factor"].default


class Comparison(NamedTuple):
    """One figure of an experiment, without and with bounded loads.

    Args:
        unbounded: The fields that identify the case without a bound.
        bounded: The fields that identify the case with the default load factor.
        key: The field of a case that holds the figure.
        form: The format of the figure.
    """

    label: str
    experiment: str
    unbounded: Mapping[str, object]
    bounded: Mapping[str, object]
    key: str
    form: str
    scale: float = 1


_RANDOM_KEYS = ("a1", {"label": "ring default"}, {"label": "ring default, bounded"})
_POPULAR_KEYS = ("bounded", {"factor": 0}, {"factor": DEFAULT_FACTOR})
_SLOW_REPLICA = ("policies", {"policy": "hash, unbounded"}, {"policy": "hash, bounded"})
_CACHES = (
    "cache",
    {"policy": "hash on path, without bounds", "nodes": 5},
    {"policy": "hash on path", "nodes": 5},
)

EVEN_LOAD = Comparison("random keys, equal replicas: peak to mean", *_RANDOM_KEYS, "peak_to_mean", ".3f")
SKEWED_LOAD = Comparison("popular keys: peak to mean", *_POPULAR_KEYS, "peak_to_mean", ".3f")
SPILLOVER = Comparison("popular keys: requests that spill over", *_POPULAR_KEYS, "away", ".1%")
SLOW_SHARE = Comparison("one slow replica: its share of the requests", *_SLOW_REPLICA, "slow_share", ".1%")

COMPARISONS = (
    EVEN_LOAD,
    SKEWED_LOAD,
    SPILLOVER,
    Comparison("popular keys: peak in flight on one replica", *_POPULAR_KEYS, "peak_in_flight", "d"),
    SLOW_SHARE,
    Comparison("one slow replica: p90, ms", *_SLOW_REPLICA, "p90", ".0f", scale=1000),
    Comparison("one slow replica: p99, ms", *_SLOW_REPLICA, "p99", ".0f", scale=1000),
    Comparison("a cache on each of 5 nodes: hits", *_CACHES, "ratio", ".0%"),
)

INTRODUCTION = (
    f"With bounded loads, a request passes over a replica that already has {DEFAULT_FACTOR:g} times the mean "
    "number of requests in flight. For a key that the client supplies, the replica must also have at least "
    f"{MIN_CLIENT_KEY_BOUND}. The bound evens out the requests in flight, not the totals that A-1 and "
    "A-2 count. A replica that happens to be slower for a while gets fewer requests, so the totals can be "
    "less even than those of the hash function alone. The table collects the results above that show what "
    "the bound costs and what it gains."
)

LIMITS = (
    "The bound does not keep all requests away from a slow replica, because it counts requests and ignores "
    "their latency. The experiment with a slow replica sends no keys. With keys from the client, a slow "
    f"replica keeps its full share until it has {MIN_CLIENT_KEY_BOUND} requests in flight. If each key must "
    "always reach the same replica, set `--load-factor 0`."
)


def format_section(saved: Sequence[dict[str, Any]]) -> list[str]:
    """Return the lines of the section, or none if `saved` lacks a result that it needs."""
    by_name = {entry["experiment"]: entry for entry in saved}
    figures: dict[str, tuple[float, float]] = {}
    rows = []
    for comparison in COMPARISONS:
        entry = by_name.get(comparison.experiment, {})
        unbounded = _find_figure(entry, comparison, comparison.unbounded)
        bounded = _find_figure(entry, comparison, comparison.bounded)
        if unbounded is None or bounded is None:
            return []
        figures[comparison.label] = (unbounded, bounded)
        rows.append(
            f"| {comparison.label} | {unbounded:{comparison.form}} | {bounded:{comparison.form}} "
            f"| {comparison.experiment} |"
        )
    conclusion = _format_conclusion(
        *(figures[row.label] for row in (EVEN_LOAD, SKEWED_LOAD, SPILLOVER, SLOW_SHARE))
    )
    header = ["| | no bound | bounded | experiment |", "|---" * 4 + "|"]
    title = "## Why bounded loads are the default"
    return [title, "", INTRODUCTION, "", *header, *rows, "", f"**Conclusion.** {conclusion}", "", LIMITS, ""]


def _find_figure(entry: dict[str, Any], comparison: Comparison, fields: Mapping[str, object]) -> float | None:
    for case in entry["result"]["cases"] if entry else ():
        if fields.items() <= case.items():
            return repeats.compute_median(case, comparison.key) * comparison.scale
    return None


def _format_conclusion(
    even: tuple[float, float],
    skewed: tuple[float, float],
    spilled: tuple[float, float],
    slow: tuple[float, float],
) -> str:
    """Weigh the cost against the gains. Each argument holds a figure without and with the bound."""
    cost = even[1] - even[0]
    gain = skewed[0] - skewed[1]
    verdict = (
        "These gains outweigh the cost if any replica can serve any key, so that a spilled request costs at "
        "most a cache miss. The default assumes that."
        if gain > max(cost, 0) and slow[1] < slow[0]
        else "These results do **not** support the default."
    )
    return (
        f"With random keys and equal replicas, the busiest replica exceeds the mean by {even[1] - 1:.1%} "
        f"with the bound and by {even[0] - 1:.1%} without. With popular keys, it exceeds the mean by "
        f"{skewed[1] - 1:.0%} instead of {skewed[0] - 1:.0%}, but {spilled[1]:.0%} of the requests "
        f"miss the replica that owns their key. A slow replica gets {slow[1]:.1%} of the "
        f"requests instead of {slow[0]:.1%}. {verdict}"
    )
