"""Disables one condition at a time, and lists those that no quick test misses.

A mutant makes the condition of an `if` false, or drops one operand of its `and` or `or`.
"""

import argparse
import os
import random
import sys
from pathlib import Path

import pytest

from tools.mutants.conditions import Switch
from tools.mutants.plugin import MutationPlugin

_CORE = (
    "admin/auth",
    "admin/common/add_remove_requests.py",
    "fleet/health/ejection.py",
    "fleet/health/heartbeat.py",
    "fleet/health/heartbeat_sender.py",
    "fleet/reconcile",
    "fleet/command_queue.py",
    "fleet/member_planner.py",
    "fleet/replica_handover.py",
    "fleet/replica_manager.py",
    "fleet/replica_restarter.py",
    "fleet/worker_updater.py",
    "fleet/rules/health",
    "proxy/dispatch",
    "routing/keys.py",
    "routing/placement.py",
    "routing/policies.py",
    "routing/ring.py",
    "routing/snapshot.py",
    "util/fifo_lock.py",
)
_CORE_TESTS = ("admin", "fleet", "proxy", "routing", "util")
_SAMPLE_SIZE = 40

_PYTEST_OPTIONS = ("--main-tier", "-qq", "--tb=no", "--no-summary", "--capture=sys", "-pno:cacheprovider")


def _create_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="make mutants", description=__doc__)
    parser.add_argument(
        "places", nargs="*", type=Path, help="source files or folders (default: a sample of the core)"
    )
    parser.add_argument("--seed", type=int, default=1, help="the seed of the sample")
    parser.add_argument(
        "--count", type=int, help=f"the size of the sample (default: {_SAMPLE_SIZE}, or all of the places)"
    )
    parser.add_argument(
        "--tests",
        nargs="+",
        default=[f"tests/unit/{folder}" for folder in _CORE_TESTS],
        help="test files or folders (default: the unit tests of the core)",
    )
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1, help="default: one per core")
    return parser


def main() -> int:
    parser = _create_parser()
    arguments = parser.parse_args()

    if arguments.processes < 1 or (arguments.count is not None and arguments.count < 1):
        parser.error("--processes and --count must be at least 1.")

    files: set[Path] = set()
    for place in arguments.places or [Path("loadbalancer", place) for place in _CORE]:
        if place.is_dir():
            files.update(place.rglob("*.py"))
        elif place.is_file() and place.suffix == ".py":
            files.add(place)
        else:
            parser.error(f"{place} is no Python file or folder. Write it as in loadbalancer/routing/ring.py.")

    switch = Switch(sorted(files))
    switch.install()

    total = len(switch.mutants)
    if total == 0:
        parser.error("These places have no condition to disable. Name Python files that have an `if`.")

    count = arguments.count or (total if arguments.places else _SAMPLE_SIZE)
    numbers = sorted(random.Random(arguments.seed).sample(range(total), min(count, total)))

    plugin = MutationPlugin(switch, numbers, arguments.processes)
    return pytest.main([*_PYTEST_OPTIONS, *arguments.tests], plugins=[plugin])


if __name__ == "__main__":
    sys.exit(main())
