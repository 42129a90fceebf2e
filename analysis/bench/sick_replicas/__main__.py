"""Measures the failed requests and the latency of this load balancer, HAProxy and nginx with sick replicas.

All scenarios together take about 40 minutes. The load goes to servers that the command starts on loopback.
"""

import argparse
import os
import signal
import sys
from importlib.util import find_spec
from pathlib import Path

from analysis.bench.comparison import ComparisonError, find_missing_programs
from analysis.bench.sick_replicas import report
from analysis.bench.sick_replicas.contenders import CONTENDERS, POLICY_PREFIX, list_missing_peers
from analysis.bench.sick_replicas.measurement import Outcomes, measure
from analysis.bench.sick_replicas.scenarios import SCENARIOS, plan_batches
from analysis.experiment_options import check_policy
from loadbalancer.net.fd_limit import raise_fd_limit
from loadbalancer.routing.policy_table import POLICIES


def main() -> None:
    options = _parse_arguments()
    if missing := find_missing_programs({"haproxy": "haproxy", "nginx": "nginx-light"}):
        print(
            f"left out until you install the Debian packages in parentheses: {', '.join(missing)}",
            file=sys.stderr,
        )

    # In the overload, the clients of all load balancers together may have more than 1,024 connections.
    raise_fd_limit()

    # The replicas have their own sessions, so only an orderly exit stops them.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    batches = plan_batches(options.only, options.together)
    results: dict[str, Outcomes] = {}
    loads = []
    for batch in batches:
        try:
            results |= _measure_batch(batch, options.seeds, options.policies)
        except ComparisonError as error:
            # The other scenarios are still worth running.
            print(f"{', '.join(batch)}: {error}", file=sys.stderr)
        loads.append(os.getloadavg()[0])

    method = report.describe_method(loads, options.seeds, together=max(map(len, batches)))
    print(f"\n{report.format_tables(results)}\n\n{method}")
    if options.report and results:
        report.write_report(options.report, results, method)

    if unmeasured := [name for name in options.only if name not in results]:
        sys.exit(f"the results are incomplete; run these scenarios again: {' '.join(unmeasured)}")


def _measure_batch(names: list[str], seeds: int, policies: list[str]) -> dict[str, Outcomes]:
    scenarios = [SCENARIOS[name] for name in names]
    contenders = [name for name in CONTENDERS if name not in list_missing_peers()]

    has_policy_file = any(policy not in POLICIES for policy in policies)
    if has_policy_file or all(scenario.measures_latency for scenario in scenarios):
        contenders += [POLICY_PREFIX + policy for policy in dict.fromkeys(policies)]

    results = dict(zip(names, measure(scenarios, range(1, seeds + 1), contenders), strict=True))
    for name, outcomes in results.items():
        print(report.format_row(name, outcomes), file=sys.stderr)
    return results


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m analysis.bench.sick_replicas", description=__doc__)
    parser.add_argument(
        "--only",
        nargs="+",
        choices=SCENARIOS,
        default=list(SCENARIOS),
        metavar="NAME",
        help=f"scenarios to run: {', '.join(SCENARIOS)} (default: all)",
    )
    parser.add_argument(
        "--seeds", type=int, choices=range(1, 6), default=3, help="number of traffic seeds (default: 3)"
    )
    parser.add_argument(
        "--policies",
        "--policy",
        nargs="+",
        default=[],
        metavar="POLICY",
        help="further policies to compare, by name or as FILE.py; without a file, they run only in the "
        "scenarios that measure latency",
    )
    parser.add_argument(
        "--together",
        type=int,
        choices=range(1, 7),
        default=3,
        help="number of mostly idle scenarios that run side by side (default: 3)",
    )
    parser.add_argument("--report", type=Path, metavar="FOLDER", help="folder for the tables and the chart")

    options = parser.parse_args()
    if options.report and not options.report.is_dir():
        parser.error(f"--report: {options.report} is not a folder; create it first")
    if options.report and find_spec("matplotlib") is None:
        parser.error("--report needs the package matplotlib; to install it, run `make .venv/.installed-dev`")

    for policy in options.policies:
        try:
            check_policy(policy)
        except ValueError as error:
            parser.error(f"--policies: {error}")
    return options


if __name__ == "__main__":
    main()
