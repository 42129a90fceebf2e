"""Repeats a measurement, and reports its median and its range.

A *case* is one row of an experiment's result. It holds the figures of its first run, and lists those of the
other runs under `repeats`. An experiment measures all its cases once before it repeats any. A slow period of
the machine then affects one run of many cases, which the median hides, instead of all runs of one case.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from enum import Enum
from statistics import median
from typing import Any

from analysis.context import ExperimentContext

RUNS = 3

Case = Mapping[str, Any]


class Difference(Enum):
    """How the runs of one case compare with those of another. The value is the wording for a table."""

    UNKNOWN = "unknown: a single run"
    NOISE = "within the noise"
    LOWER = "lower"
    HIGHER = "higher"


def list_seeds(context: ExperimentContext) -> range:
    """Return a seed for each run. A quick experiment runs once."""
    return range(context.seed, context.seed + (1 if context.quick else RUNS))


async def measure_in_alternating_order(
    measurements: Sequence[Callable[[], Awaitable[dict[str, Any]]]], run_number: int
) -> list[dict[str, Any]]:
    """Take the measurements of one run, and return their results in the given order.

    Every second run goes backward. Otherwise the last case would always get the warmest processes, and that
    advantage would look like an effect of the case.
    """
    step = -1 if run_number % 2 else 1
    results = [await measure() for measure in measurements[::step]]
    return results[::step]


def merge_runs(runs: Sequence[Sequence[Case]]) -> list[dict[str, Any]]:
    """Combine runs that have measured the same cases in the same order."""
    return [{**first, "repeats": repeats} for first, *repeats in zip(*runs, strict=True)]


def list_runs(case: Case) -> list[Case]:
    return [case, *case.get("repeats", ())]


def list_values(case: Case, name: str) -> list[float]:
    """Return one figure from each run of a case."""
    return [run[name] for run in list_runs(case)]


def compute_median(case: Case, name: str) -> float:
    return median(list_values(case, name))


def compare(values: Sequence[float], baseline: Sequence[float]) -> Difference:
    """Compare a figure in the runs of two cases. They differ only if their ranges do not overlap."""
    if min(len(values), len(baseline)) < 2:
        return Difference.UNKNOWN
    if max(values) < min(baseline):
        return Difference.LOWER
    if min(values) > max(baseline):
        return Difference.HIGHER
    return Difference.NOISE


def compare_cases(case: Case, baseline: Case, name: str) -> Difference:
    return compare(list_values(case, name), list_values(baseline, name))


def describe_difference(difference: Difference) -> str:
    """Return a sentence that says whether the two figures before it really differ."""
    if difference is Difference.UNKNOWN:
        return "A single run cannot tell this difference from noise."
    if difference is Difference.NOISE:
        return "The difference is within the noise."
    return "The difference exceeds the noise."


def format_range(values: Sequence[float], form: str) -> str:
    """Format the median of some values, and their range if there are several."""
    if len(values) == 1:
        return f"{values[0]:{form}}"
    return f"{median(values):{form}} ({min(values):{form}} to {max(values):{form}})"


def describe_runs(case: Case) -> str:
    """Return a sentence that says how often a case was measured."""
    runs = len(list_runs(case))
    if runs == 1:
        return "Each figure comes from a single run, so a small difference may be chance."
    return f"Each figure is the median of {runs} runs. Parentheses give the range."
