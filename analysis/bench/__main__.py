"""Compares the load balancer with nginx, HAProxy, Caddy and Traefik, and prints Markdown tables.

All load goes to loopback, and the number and duration of runs are limited.
"""

import argparse
import os
import platform
import sys
from collections.abc import Sequence
from pathlib import Path

from analysis.bench import comparison
from analysis.bench.turns import GeneratorTimeoutError
from analysis.bench.workloads import EXTRA_ROWS, ROWS, BenchmarkOptions, ThroughputWorkload
from analysis.context import describe_commit

CHART_NAME = "performance.svg"
"""The file for the chart of the summary, next to the page of `--report`."""

_OWN_SECTIONS = ("summary", "caddy-traefik")
"""The rows that `--report` puts between markers of their own name, so that each can be renewed alone."""


def main() -> int:
    options = _parse_arguments()
    try:
        comparison.check_prerequisites()
        if options.instructions and (missing := comparison.find_missing_programs({"valgrind": "valgrind"})):
            raise comparison.ComparisonError(f"--instructions needs {missing[0]}")
        _run(options)
    except (comparison.ComparisonError, GeneratorTimeoutError) as error:
        print(f"make bench: {error}", file=sys.stderr)
        return 1
    return 0


def _run(options: argparse.Namespace) -> None:
    sizes = BenchmarkOptions(
        runs=options.runs,
        seconds=options.seconds,
        connections=options.connections,
        many=options.many,
        clients=options.clients,
        kills=options.kills,
        body=options.body,
        log=lambda line: print(line, flush=True),
        builds=dict(options.build),
        profiles=options.instructions,
        chart=options.report and options.report.with_name(CHART_NAME),
    )
    heading = _format_heading(sizes)  # The checkout may change during a long run.
    sections: dict[str, list[str]] = {}
    for name in options.only:
        section = sections.setdefault(name if name in _OWN_SECTIONS else "bench", [])
        section += (ROWS | EXTRA_ROWS)[name](sizes)
    for marker, tables in sections.items():
        text = "\n".join([*heading, *tables])
        print(text)
        if options.report:
            _replace_section(options.report, marker, text)


def _replace_section(page: Path, marker: str, text: str) -> None:
    """Replace what is between `<!-- MARKER -->` and `<!-- /MARKER -->` in a page, or append it."""
    start, end = f"<!-- {marker} -->", f"<!-- /{marker} -->"
    before, _, rest = page.read_text().partition(start)
    page.write_text(f"{before}{start}\n{text}{end}{rest.partition(end)[2]}")


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m analysis.bench", description=__doc__)
    parser.add_argument(
        "--only",
        type=_parse_row_names,
        default=tuple(ROWS),
        metavar="NAME[,NAME]",
        help=f"rows to measure: {', '.join(ROWS)} (default: all of these); also {', '.join(EXTRA_ROWS)}",
    )
    parser.add_argument("--runs", type=int, default=5, help="number of runs per peer")
    parser.add_argument("--seconds", type=int, default=1, help="seconds of traffic per peer in each run")
    parser.add_argument(
        "--connections", type=int, nargs="+", default=[64, 1000], help="connection counts to test"
    )
    parser.add_argument(
        "--many", type=int, default=10_000, help="connections for the 'memory' and 'burst' rows"
    )
    parser.add_argument("--clients", type=int, default=1_000, help="number of clients for the 'crowd' row")
    parser.add_argument("--kills", type=int, default=30, help="number of kills for the 'kills' row")
    parser.add_argument("--body", type=int, default=1024, help="body size in MiB for the 'bodies' row")
    parser.add_argument("--report", type=Path, help="Markdown page whose tables to replace")
    parser.add_argument(
        "--build",
        type=_parse_build,
        action="append",
        default=[],
        metavar="NAME=FOLDER",
        help="also measure the package `loadbalancer` in FOLDER, such as another checkout; repeatable",
    )
    parser.add_argument(
        "--instructions",
        type=Path,
        metavar="FOLDER",
        help="count instructions with callgrind instead of measuring CPU time; profiles go to FOLDER",
    )
    options = parser.parse_args()
    if options.report and not options.report.is_file():
        parser.error(f"--report: {options.report} does not exist")
    for name in options.only if options.instructions else ():
        if not isinstance((ROWS | EXTRA_ROWS)[name], ThroughputWorkload):
            parser.error(f"--instructions does not apply to the row {name!r}; select rows with --only")
    return options


def _parse_build(text: str) -> tuple[str, Path]:
    name, _, folder = text.partition("=")
    if not name or not folder or not (Path(folder) / "loadbalancer").is_dir():
        raise argparse.ArgumentTypeError(
            f"{text!r} is not NAME=FOLDER with a package `loadbalancer` in FOLDER"
        )
    return name, Path(folder)


def _parse_row_names(text: str) -> Sequence[str]:
    """Parse a comma-separated list of workload names, or raise `ArgumentTypeError` for an unknown one."""
    names = text.split(",")
    for name in names:
        if name not in ROWS | EXTRA_ROWS:
            raise argparse.ArgumentTypeError(
                f"unknown row {name!r}; choose from: {', '.join([*ROWS, *EXTRA_ROWS])}"
            )
    return names


def _format_heading(sizes: BenchmarkOptions) -> list[str]:
    missing = comparison.find_missing_programs(comparison.OPTIONAL_PROGRAMS)
    method = (
        "Instructions in user space, counted by callgrind"
        if sizes.profiles
        else f"Median of {sizes.runs} runs of {sizes.seconds} s, taken in turns of 50 ms"
    )
    return [
        f"{method}; commit {describe_commit() or 'not recorded'}; {os.cpu_count()} cores, "
        f"{platform.system()} {platform.machine()}, Python {platform.python_version()}. Each load balancer "
        "is pinned to one core, and the load generator and the replicas to another. Unless a table says "
        "otherwise, the setup is three replicas, keep-alive on both sides, 66-byte responses and no access "
        "log. CPU time covers only the load balancer."
        + (f" Not installed, so not measured: {', '.join(missing)}." if missing else ""),
        "",
    ]


if __name__ == "__main__":
    sys.exit(main())
