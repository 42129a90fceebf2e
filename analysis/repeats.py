"""Repeats a measurement, and reports its median and its range.

A *case* is one row of an experiment's result. It holds the figures of its first run, and lists those of the
other runs under `repeats`. An experiment measures all its cases once before it repeats any. A slow period of
the machine then affects one run of many cases, which the median hides, instead of all runs of one case.
"""

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any

from analysis.context import ExperimentContext

RUNS = 3

Case = Mapping[str, Any]


def list_seeds(context: ExperimentContext) -> range:
    """Return a seed for each run. A quick experiment runs once."""
    return range(context.seed, context.seed + (1 if context.quick else RUNS))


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


def ranges_overlap(one: Case, other: Case, name: str) -> bool:
    """Return whether the runs of two cases overlap in a figure, so that they show no difference."""
    first, second = list_values(one, name), list_values(other, name)
    return min(first) <= max(second) and min(second) <= max(first)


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
