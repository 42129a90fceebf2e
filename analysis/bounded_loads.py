"""The section of the report on why bounded loads are the default. It collects other experiments' results."""

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any, NamedTuple

from analysis import repeats
from analysis.repeats import Case, Difference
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


_RANDOM_KEYS = ("a2", {"label": "ring default, N = 3"}, {"label": "bounded, N = 3"})
_POPULAR_KEYS = ("bounded", {"factor": 0}, {"factor": DEFAULT_FACTOR})
_SLOW_REPLICA = ("policies", {"policy": "hash, unbounded"}, {"policy": "hash, bounded"})
_CACHES = (
    "cache",
    {"policy": "hash on path, without bounds", "nodes": 5},
    {"policy": "hash on path", "nodes": 5},
)

EVEN_LOAD = Comparison("random keys, 3 equal replicas: peak to mean", *_RANDOM_KEYS, "peak_to_mean", ".3f")
SKEWED_LOAD = Comparison("popular keys: peak to mean", *_POPULAR_KEYS, "peak_to_mean", ".3f")
SPILLOVER = Comparison("popular keys: requests that spill over", *_POPULAR_KEYS, "away", ".1%")
SLOW_SHARE = Comparison("one slow replica: its share of the requests", *_SLOW_REPLICA, "slow_share", ".1%")

COMPARISONS = (
    EVEN_LOAD,
    SKEWED_LOAD,
    SPILLOVER,
    SLOW_SHARE,
    Comparison("one slow replica: p90, ms", *_SLOW_REPLICA, "p90", ".0f", scale=1000),
    Comparison("one slow replica: p99, ms", *_SLOW_REPLICA, "p99", ".0f", scale=1000),
    Comparison("a cache on each of 5 nodes: hits", *_CACHES, "ratio", ".0%"),
)

INTRODUCTION = (
    f"With bounded loads, a request passes over a replica that already has {DEFAULT_FACTOR:g} times the mean "
    "number of waiting requests. For a key that the client supplies, the replica must also have at least "
    f"{MIN_CLIENT_KEY_BOUND}. The bound evens out the waiting requests, not the totals that A-1 and "
    "A-2 count. A replica that happens to be slower for a while gets fewer requests, so the totals can be "
    "less even than those of the hash function alone. The table collects the results above that show what "
    "the bound costs and what it gains, as medians with their range."
)

LIMITS = (
    f"The results compare a bound with none, and do not show that {DEFAULT_FACTOR:g} is the best factor. "
    "The bound does not keep all requests away from a slow replica, because it counts requests and ignores "
    "their latency. The experiment with a slow replica sends no keys. With keys from the client, a slow "
    f"replica keeps its full share until it has {MIN_CLIENT_KEY_BOUND} waiting requests. If each key must "
    "always reach the same replica, set `--load-factor 0`."
)


class Figures(NamedTuple):
    """The values of one comparison in each run."""

    unbounded: list[float]
    bounded: list[float]

    @property
    def difference(self) -> Difference:
        return repeats.compare(self.bounded, self.unbounded)


def format_section(saved: Sequence[dict[str, Any]]) -> list[str]:
    """Return the lines of the section, or none if `saved` lacks a result that it needs."""
    results = {entry["experiment"]: entry["result"] for entry in saved}
    figures: dict[str, Figures] = {}
    rows = []
    for comparison in COMPARISONS:
        cases = _list_cases(results.get(comparison.experiment, {}))
        found = Figures(
            _find_values(cases, comparison, comparison.unbounded),
            _find_values(cases, comparison, comparison.bounded),
        )
        if not all(found):
            return []

        figures[comparison.label] = found
        cells = " | ".join(repeats.format_range(values, comparison.form) for values in found)
        rows.append(f"| {comparison.label} | {cells} | {found.difference.value} | {comparison.experiment} |")

    conclusion = _format_conclusion(
        *(figures[row.label] for row in (EVEN_LOAD, SKEWED_LOAD, SPILLOVER, SLOW_SHARE))
    )
    header = ["| | no bound | bounded | difference | experiment |", "|---" * 5 + "|"]
    title = "## Why bounded loads are the default"
    return [title, "", INTRODUCTION, "", *header, *rows, "", f"**Conclusion.** {conclusion}", "", LIMITS, ""]


def _list_cases(result: Mapping[str, Any]) -> list[Case]:
    """Return all cases of a result. A-2 stores them in two lists, and the other experiments in one."""
    return [case for name in ("cases", "hashed", "bounded") for case in result.get(name, ())]


def _find_values(cases: Sequence[Case], comparison: Comparison, fields: Mapping[str, object]) -> list[float]:
    for case in cases:
        if fields.items() <= case.items():
            return [value * comparison.scale for value in repeats.list_values(case, comparison.key)]
    return []


def _format_conclusion(even: Figures, skewed: Figures, spilled: Figures, slow: Figures) -> str:
    sentences = [
        f"With random keys and equal replicas, the busiest replica exceeds the mean by "
        f"{median(even.bounded) - 1:.1%} with the bound and by {median(even.unbounded) - 1:.1%} without.",
        repeats.describe_difference(even.difference),
        f"With popular keys, it exceeds the mean by {median(skewed.bounded) - 1:.0%} instead of "
        f"{median(skewed.unbounded) - 1:.0%}, while {median(spilled.bounded):.0%} of the requests miss the "
        "replica that owns their key.",
        repeats.describe_difference(skewed.difference),
        "The rows with a slow replica measure steering, which `--load-factor 0` also turns off.",
        f"That replica gets {median(slow.bounded):.1%} of the requests instead of "
        f"{median(slow.unbounded):.1%}.",
        repeats.describe_difference(slow.difference),
        _format_verdict(even, skewed, slow),
    ]
    return " ".join(sentences)


def _format_verdict(even: Figures, skewed: Figures, slow: Figures) -> str:
    """Weigh the cost against the gains. Only a gain that exceeds the noise counts."""
    effects = {"popular keys": skewed.difference, "steering": slow.difference}
    gains = [name for name, difference in effects.items() if difference is Difference.LOWER]
    if not gains and Difference.UNKNOWN in effects.values():
        return "Single runs cannot show whether the default is right."

    cost = median(even.bounded) - median(even.unbounded)
    gain = median(skewed.unbounded) - median(skewed.bounded)
    is_too_costly = even.difference is Difference.HIGHER and cost >= gain
    if not gains or is_too_costly or Difference.HIGHER in effects.values():
        return "These results do **not** support the default."

    return (
        f"The default therefore rests on the gain with {' and with '.join(gains)}. It assumes that any "
        "replica can serve any key, so that a spilled request costs at most a cache miss."
    )
