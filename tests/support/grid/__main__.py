"""Runs a seeded sample of the grid, and prints the cells that are behind their reference, or repeat work.

The exit status is 1 if a key or a sticky client has left its replica without a cause, or a policy file fails.
"""

import argparse
import dataclasses
import json
import logging
import math
import sys
from pathlib import Path

import structlog
from pydantic import ValidationError

from loadbalancer.config.settings import Settings
from loadbalancer.routing.policy_file import PolicyFile
from loadbalancer.routing.policy_table import POLICIES
from loadbalancer.routing.routing_file import RoutingFileError
from tests.support.grid import blameless
from tests.support.grid.cells import FAULTS, FILES, FLEETS, KEYS, SLOW_READS, TRAFFIC, sample_cells
from tests.support.grid.measurement import measure
from tests.support.grid.product import TUNABLE_OPTIONS


def read_policy(name):
    if name in POLICIES:
        return name

    try:
        file = PolicyFile(name, Path(name).read_text(encoding="utf-8-sig"))
        file.load()
    except (OSError, ValueError, RoutingFileError) as error:
        raise argparse.ArgumentTypeError(
            f"{error}; give a policy file, or one of {', '.join(POLICIES)}"
        ) from None
    return file


def read_setting(text):
    name, _, value = text.partition("=")
    if name not in TUNABLE_OPTIONS or not value:
        raise argparse.ArgumentTypeError(
            f"cannot set {text!r}; give OPTION=VALUE for one of {', '.join(TUNABLE_OPTIONS)}"
        )

    field = name.replace("-", "_")
    try:
        return name, getattr(Settings.model_validate({field: value}), field)
    except ValidationError as error:
        raise argparse.ArgumentTypeError(f"cannot set {text!r}: {error.errors()[0]['msg']}") from None


def read_output_path(text):
    path = Path(text)
    if path.is_dir() or not path.parent.is_dir():
        raise argparse.ArgumentTypeError(f"cannot write {text!r}; name a file in a folder that exists")
    return path


def parse_arguments():
    values = list(dict.fromkeys([*TRAFFIC, *KEYS, *FAULTS, *FLEETS, *FILES, *SLOW_READS, *blameless.VALUES]))
    parser = argparse.ArgumentParser(prog="make grid ARGS=", description=__doc__)
    parser.add_argument("--seed", type=int, nargs="+", default=[1], help="several seeds are pooled")
    parser.add_argument(
        "--cells",
        type=int,
        default=150,
        help="the size of each seed's sample (default: 150); a quarter as many blameless cells follow",
    )
    parser.add_argument("--half", choices=["sick", "blameless"], help="run only this half of the grid")
    parser.add_argument(
        "--policy", type=read_policy, default="consistent-hash", help="a name or a policy file"
    )
    parser.add_argument(
        "--only", nargs="+", default=[], choices=values, metavar="VALUE", help=f"any of: {', '.join(values)}"
    )
    parser.add_argument(
        "--set",
        nargs="+",
        action="extend",
        default=[],
        type=read_setting,
        metavar="OPTION=VALUE",
        help=f"options of the load balancer, not of the reference: {', '.join(TUNABLE_OPTIONS)}",
    )
    parser.add_argument("--chart", type=read_output_path, help="an SVG file for a chart of the first half")
    parser.add_argument("--json", type=read_output_path, help="a file for the results of all cells")
    return parser.parse_args()


def _report(result, seed):
    if result.is_behind or result.is_wasteful or result.violations:
        print(f"seed {seed}: {result}", *result.violations[:3], sep="\n    ", flush=True)
    return result


def _run_sick_half(arguments):
    results = [
        _report(measure(cell, seed, arguments.policy, dict(arguments.set)), seed)
        for seed in arguments.seed
        for cell in sample_cells(seed, max(0, arguments.cells), arguments.only)
    ]
    if not results:
        return []

    if arguments.chart:
        from tests.support.grid.chart import save_chart  # matplotlib is slow to import.

        save_chart(results, arguments.chart)

    behind, ahead = sum(each.is_behind for each in results), sum(each.is_ahead for each in results)
    lost, reference = sum(each.lost for each in results), sum(each.reference for each in results)
    print(f"Of {len(results)} cells, {behind} are behind their reference, and {ahead} are ahead.")
    print(
        f"Of {sum(each.sent for each in results)} requests, {lost} were lost. The reference lost {reference}."
    )
    print(f"Requests were executed {sum(each.repeated for each in results)} times after their first.")
    return results


def _run_slow_reads(arguments):
    """Run the cell of slow reads. It is no part of a sample, so that it does not change the totals."""
    if arguments.cells < 1 or not set(arguments.only) <= set(SLOW_READS):
        return []

    results = [
        _report(measure(SLOW_READS, seed, arguments.policy, dict(arguments.set)), seed)
        for seed in arguments.seed
    ]
    sent, lost = sum(each.sent for each in results), sum(each.lost for each in results)
    repeated, reference = sum(each.repeated for each in results), sum(each.reference for each in results)
    print(
        f"Of {sent} slow reads, {repeated} ran twice, and {lost} were lost. The reference lost {reference}."
    )
    return results


def _run_blameless_half(arguments):
    results = [
        _report(blameless.measure(cell, profile, seed, arguments.policy, dict(arguments.set)), seed)
        for seed in arguments.seed
        for cell, profile in blameless.sample_cells(
            seed, max(0, math.ceil(arguments.cells / 4)), arguments.only
        )
    ]
    if not results:
        return []

    behind = sum(each.is_behind for each in results)
    print(f"Of {len(results)} blameless cells, {behind} are behind their reference after the fault.")
    print(f"The load balancer {blameless.sum_costs(each.costs for each in results)}.")
    print(f"The reference {blameless.sum_costs(each.reference for each in results)}.")
    return results


def main():
    arguments = parse_arguments()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))

    results = []
    if arguments.half != "blameless":
        results += _run_sick_half(arguments)
        results += _run_slow_reads(arguments)
    if arguments.half != "sick":
        results += _run_blameless_half(arguments)
    if not results:
        sys.exit("No cell is selected. Give --cells at least 1, and --only at most one value from each list.")

    if arguments.json:
        with arguments.json.open("w") as file:
            json.dump([dataclasses.asdict(result) for result in results], file)
    return any(result.violations for result in results)


if __name__ == "__main__":
    sys.exit(main())
