"""Presents the failed requests and the latency as Markdown tables and a chart."""

import math
import os
import re
import subprocess
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median

from analysis.bench.sick_replicas.contenders import PEER_PROGRAMS, POLICY_CONTENDERS, list_missing_peers
from analysis.bench.sick_replicas.measurement import Outcome, Outcomes
from analysis.bench.sick_replicas.scenarios import SCENARIOS
from analysis.context import describe_commit, describe_machine

CHART_COLUMNS = 3
PAGE_WIDTH = 140

FAILURES_HEADING = """## Failed requests

Each cell has the median of the traffic seeds, and their range if they differ.
The columns "HAProxy" and "nginx" are tuned, as "this, options" is.

A stuck replica's pages hang, while its health checks pass and its static files work.
In those scenarios, four files follow each page that is served, and only the pages count.
A blocked replica responds to nothing, not even to health checks."""

LATENCY_HEADING = """## Latency

Each cell has p50 / p99 of the successful requests in milliseconds. Both are medians of the traffic seeds."""


def format_tables(results: Mapping[str, Outcomes]) -> str:
    """Format one table for the failed requests and one for the latency, unless it would be empty."""
    sections = []
    for heading, is_latency in ((FAILURES_HEADING, False), (LATENCY_HEADING, True)):
        names = [name for name in results if SCENARIOS[name].measures_latency == is_latency]
        if not names:
            continue

        contenders = results[names[0]]
        head = f"| Scenario | Requests | {' | '.join(contenders)} |\n|---|--:|{'--:|' * len(contenders)}"
        rows = [format_row(name, results[name]) for name in names]
        sections.append("\n".join([heading, "", head, *rows]))
    return "\n\n".join(sections)


def format_row(name: str, outcomes: Outcomes) -> str:
    scenario = SCENARIOS[name]
    cells = map(_format_latency if scenario.measures_latency else _format_failures, outcomes.values())
    return f"| {scenario.title} (`{name}`) | {scenario.requests:,} | {' | '.join(cells)} |"


def _format_failures(runs: Sequence[Outcome]) -> str:
    counts = [run.failed for run in runs]
    if min(counts) == max(counts):
        return f"{counts[0]:,}"
    return f"{median(counts):,g} ({min(counts):,} to {max(counts):,})"


def _format_latency(runs: Sequence[Outcome]) -> str:
    cell = f"{median(run.p50 for run in runs):,.0f} / {median(run.p99 for run in runs):,.0f}"

    # A load balancer that loses its slowest requests would otherwise look fast.
    if any(run.failed for run in runs):
        cell += f", {_format_failures(runs)} failed"
    return cell


def describe_method(loads: Sequence[float], seeds: int = 3, together: int = 1) -> str:
    """Describe the conditions of the run.

    Args:
        loads: The machine's load average after each batch of scenarios.
        seeds: The number of traffic seeds.
        together: The size of the largest batch.
    """
    machine = describe_machine()
    peers = [
        f"{name} {_read_version(program)}"
        for name, program in PEER_PROGRAMS.items()
        if name not in list_missing_peers()
    ]

    paragraph = (
        f"The comparison ran with {seeds} traffic seed{'s' if seeds > 1 else ''} at commit "
        f"{describe_commit() or '(not recorded)'} on {machine['cores']} cores ({machine['processor']}, "
        f"{machine['system']}, Python {machine['python']}), with the {machine['build']} build, "
        f"{' and '.join(peers) or 'and no other load balancer'}. All load balancers, "
        f"replicas and clients of a scenario ran at the same time, at the nice value {os.nice(0)}. The load "
        f"average, which includes other work on the machine, was {min(loads):.1f} to {max(loads):.1f}."
    )
    if together > 1:
        paragraph += f" Up to {together} mostly idle scenarios ran side by side."
    return textwrap.fill(paragraph, PAGE_WIDTH)


def _read_version(program: str) -> str:
    output = subprocess.check_output([program, "-v"], stderr=subprocess.STDOUT, text=True)
    return str(re.findall(r"\d+(?:\.\d+)+", output)[0])


def write_report(folder: Path, results: Mapping[str, Outcomes], method: str) -> None:
    """Write `sick-replicas.md` and `sick-replicas.svg`."""
    from analysis import plots  # Only the chart needs matplotlib.

    (folder / "sick-replicas.md").write_text(f"# Sick replicas\n\n{method}\n\n{format_tables(results)}\n")

    title = "Failed requests and latency: median and range of the traffic seeds (less is better)"
    figure, panels = plots.create_panels(
        math.ceil(len(results) / CHART_COLUMNS), CHART_COLUMNS, title, height=2.1
    )
    for unused in panels[len(results) :]:
        unused.set_visible(False)

    for axes, (name, outcomes) in zip(panels, results.items(), strict=False):
        scenario = SCENARIOS[name]
        labels = [label for label in outcomes if label not in POLICY_CONTENDERS]
        if scenario.measures_latency:
            values, unit = [[run.p99 for run in outcomes[label]] for label in labels], "p99 in ms"
        else:
            values = [[run.failed for run in outcomes[label]] for label in labels]
            unit = f"failed, of {scenario.requests:,} requests"

        plots.draw_medians(axes, labels, values, form="{:,.0f}")
        axes.set_title(f"{scenario.title}\n{unit}", fontsize=9)

        # A minimum width keeps a difference of one request from filling the panel.
        axes.set_xlim(0, 1.25 * max(20, *map(max, values)))

    figure.savefig(folder / "sick-replicas.svg", metadata={"Date": None}, facecolor="white")
