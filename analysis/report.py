"""Generates the report page, whose numbers and plots all come from experiment results."""

import json
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from analysis import IS_CLONE, bounded_loads, plots
from analysis.experiments import (
    a1,
    a2,
    a3,
    a4,
    bounded,
    cache,
    disruption,
    hang,
    load,
    policies,
    scale,
    scaling,
    simulated,
)

_CLONE_EXPERIMENTS = {}
if IS_CLONE:
    from analysis.bench import experiment as peers

    _CLONE_EXPERIMENTS["peers"] = peers

EXPERIMENTS: dict[str, Any] = {
    "a1": a1,
    "a2": a2,
    "a3": a3,
    "a4": a4,
    "load": load,
    "hang": hang,
    "disruption": disruption,
    "bounded": bounded,
    "policies": policies,
    "scale": scale,
    "cache": cache,
    "simulated": simulated,
}
"""The experiments in the report, in page order."""

ALL_EXPERIMENTS = {**EXPERIMENTS, **_CLONE_EXPERIMENTS, "scaling": scaling}
"""All experiment modules by name, including those that `docs/reference/performance.md` covers instead of the
report.
"""


COURSEWORK_EXPERIMENTS = ("a1", "a2", "a3", "a4")

_BUSY_LOAD_PER_CORE = 5
"""Above this load average for each core, the report says that the machine was overloaded."""

_SUMMARY_EXPERIMENTS = (*COURSEWORK_EXPERIMENTS, "load")

_BACKEND_EXPERIMENTS = ("load", *COURSEWORK_EXPERIMENTS, "bounded")
"""The experiments whose replicas all run on the selected backend."""


def load_results(folder: Path) -> list[dict[str, Any]]:
    """Return the results of the report's experiments that are stored in `folder`, in page order."""
    paths = [folder / f"{name}.json" for name in EXPERIMENTS]
    return [json.loads(path.read_text()) for path in paths if path.exists()]


def save_plots(folder: Path, saved: dict[str, Any]) -> None:
    """Draw the plots of a result from `ExperimentContext.save`, and write them to `folder`."""
    for name, figure in ALL_EXPERIMENTS[saved["experiment"]].plot(saved["result"]).items():
        plots.save_figure(figure, folder, name)


def format_saved_result(saved: dict[str, Any]) -> str:
    """Format a result from `ExperimentContext.save` as Markdown, with its conclusion and warnings."""
    name, result = saved["experiment"], saved["result"]
    parts = [ALL_EXPERIMENTS[name].format_result(result)]
    if name in EXPERIMENTS:
        parts.append(f"**Conclusion.** {EXPERIMENTS[name].format_conclusion(result)}")
    return "\n\n".join([*parts, *[f"**Warning:** {warning}" for warning in saved.get("warnings", ())]])


def write_report(
    page: Path, folder: Path, saved: Sequence[dict[str, Any]], minutes: float | None = None
) -> None:
    """Write the report to `page`.

    Args:
        folder: The directory that holds the plots.
        saved: The result of each experiment, as `ExperimentContext.save` returns it.
        minutes: The total duration of the experiments, if the page should state it.
    """

    def link(path: Path | str) -> str:
        return Path(os.path.relpath(path, page.parent)).as_posix()

    lines = [
        "# Analysis",
        "",
        "These experiments run the load balancer, and measure how evenly it spreads requests, how it scales and how fast it "
        "recovers. A-1 to A-4 are the experiments of *the coursework*, a well-known distributed systems assignment: build a "
        "load balancer with `/rep`, `/add`, `/rm` and a hash ring of 512 slots. The ring `classic` has the coursework's hash "
        "functions, and the ring `default` is the one for real use.",
        "",
        *_format_summary(saved),
        "A difference is *within the noise* if the ranges of the repeated runs overlap. This is a rough test: with three runs "
        "each, two equal cases still appear to differ one time in ten.",
        "",
        "The load generator, the load balancer and the replicas share the cores, so absolute figures hold only for the "
        "[measured setup](#setup). The comparison with nginx and HAProxy is in "
        f"[Performance benchmarks]({link('docs/reference/performance.md')}).",
        "",
    ]
    for entry in saved:
        module = EXPERIMENTS[entry["experiment"]]
        lines += [f"## {module.TITLE}", ""]
        for name in module.plot(entry["result"]):
            lines += [f"![{module.TITLE}]({link(folder / name)}.svg)", ""]
        lines += [format_saved_result(entry), "", _format_command(entry), ""]

    lines += bounded_loads.format_section(saved)
    lines += [
        "## Setup",
        "",
        "`make analysis` runs the experiments and writes this page, and `make analysis ARGS=a3` repeats one of them. The data "
        "of each plot is in a JSON file beside it. Unless a section says otherwise, each row is a single run."
        + ("" if minutes is None else f" The experiments took {minutes:.0f} minutes."),
        "",
        *_format_setups(saved),
    ]
    page.write_text("\n".join(lines))


def _format_summary(saved: Sequence[dict[str, Any]]) -> list[str]:
    """Return the section that answers the main questions, or nothing if none of their experiments has run."""
    items = []
    for entry in saved:
        if entry["experiment"] not in _SUMMARY_EXPERIMENTS:
            continue
        module = EXPERIMENTS[entry["experiment"]]
        name = module.TITLE.partition(":")[0]
        anchor = re.sub(r"[^\w\- ]", "", module.TITLE.lower()).replace(" ", "-")
        items.append(
            f"- **[{name}](#{anchor}): {module.QUESTION}** {module.format_conclusion(entry['result'])}"
        )

    if not items:
        return []
    return ["## Summary", "", *items, ""]


def _format_command(saved: dict[str, Any]) -> str:
    name = saved["experiment"]
    commit = f"Commit: {saved.get('commit') or 'not recorded'}."
    if saved.get("load_average", 0) > _BUSY_LOAD_PER_CORE * saved["machine"]["cores"]:
        commit += f" The machine was overloaded, with a load average of {saved['load_average']:.0f}."

    if name not in _BACKEND_EXPERIMENTS:
        return f"Command: `python -m analysis {name}`. {commit}"
    backend = " --backend docker" if saved["backend"] == "docker" else ""
    replicas = f"The replicas ran as {_replica_noun(saved['backend'])}."

    # The subcommand `load` measures only the one load that its options describe.
    subcommand = "report load" if name == "load" else name
    return f"{replicas} Command: `python -m analysis {subcommand}{backend}`. {commit}"


def _format_setups(saved: Sequence[dict[str, Any]]) -> list[str]:
    """Return a table with a row for each distinct commit, seed and machine."""
    names_by_setup: dict[str, list[str]] = {}
    for entry in saved:
        machine = entry["machine"]
        hardware = [machine.get("processor"), f"{machine['cores']} cores", f"{machine['memory_gib']} GiB"]
        software = [machine["system"], f"Python {machine['python']}"]
        # In a checkout, the package version dates from the installation and may name an older commit.
        omitted = "loadbalancer" if entry.get("commit") else ""
        software += [f"{name} {version}" for name, version in machine["versions"].items() if name != omitted]
        cells = [
            entry.get("commit") or "not recorded",
            machine.get("build", "not recorded"),
            str(entry["seed"]),
            ", ".join(filter(None, hardware)),
            ", ".join(software),
        ]
        names_by_setup.setdefault(" | ".join(cells), []).append(entry["experiment"])
    rows = [f"| {', '.join(names)} | {setup} |" for setup, names in names_by_setup.items()]
    header = "| experiments | commit | build | seed | hardware | software |"
    return [header, "|---" * 6 + "|", *rows, ""]


def _replica_noun(backend: str) -> str:
    return "containers" if backend == "docker" else "processes"
