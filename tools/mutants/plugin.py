"""A pytest plugin that runs the collected tests against mutants."""

import faulthandler
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import zip_longest

import pytest

from tools.mutants.conditions import Switch
from tools.mutants.forks import run_in_forks


@dataclass(frozen=True)
class _Run:
    """One run of a test."""

    test: str
    passed: bool
    seconds: float
    reached: frozenset[int]


class MutationPlugin:
    """Runs all tests once, and then for each mutant only those in which its condition has mattered."""

    def __init__(self, switch: Switch, numbers: Sequence[int], processes: int) -> None:
        self._switch = switch
        self._numbers = numbers
        self._processes = processes
        self._items: dict[str, pytest.Item] = {}
        self._runs: list[_Run] = []

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            pytest.exit("Some tests cannot be collected. Run them with pytest to see why.")
        if not session.items:
            pytest.exit("No quick test was found. Give --tests files or folders of the main tier.")

        self._items = {item.nodeid: item for item in session.items}
        self._record_tests()

        session.config.option.maxfail = 1
        survivors = 0
        for number, has_survived in run_in_forks(self._survives, self._numbers, self._processes):
            if has_survived:
                survivors += 1
                tests = len(self._select_tests(number))
                print(f"{self._switch.mutants[number]} (passes {tests} tests)", flush=True)

        print(f"{survivors} of {len(self._numbers)} mutants survive.")
        return True

    def _record_tests(self) -> None:
        files = defaultdict(list)
        for item in self._items.values():
            files[item.path].append(item)

        print(f"Recording which conditions matter in each of {len(self._items)} tests.", flush=True)
        for items, runs in run_in_forks(
            lambda items: list(self._run(items)), files.values(), self._processes
        ):
            if runs is None:
                print(f"{items[0].path.name} has ended its process without a mutant, so it is left out.")
                continue

            for run in runs:
                if run.passed:
                    self._runs.append(run)
                else:
                    print(f"{run.test} fails without a mutant, so it is left out.")

    def _select_tests(self, number: int) -> list[_Run]:
        """Return the tests that a mutant can affect, beginning with those that should catch it soonest."""
        module = self._switch.mutants[number].path.stem
        runs = [run for run in self._runs if number in run.reached]
        return sorted(runs, key=lambda run: (module not in run.test, run.seconds))

    def _survives(self, number: int) -> bool:
        recorded = self._select_tests(number)
        runs = self._run([self._items[run.test] for run in recorded])
        self._switch.active = number

        for run in recorded:
            # A test that hangs catches the mutant, so the limit must be generous enough for a busy machine.
            limit = 15 + 10 * run.seconds
            self._items[run.test].add_marker(pytest.mark.timeout(limit))

            # Hypothesis catches the exception of that limit, and tries its example again.
            faulthandler.dump_traceback_later(2 * limit, exit=True, file=2)

            if not next(runs).passed:
                return False

        return True

    def _run(self, items: Sequence[pytest.Item]) -> Iterator[_Run]:
        for item, next_item in zip_longest(items, items[1:]):
            self._switch.reached.clear()
            failures = item.session.testsfailed
            start = time.monotonic()

            item.ihook.pytest_runtest_protocol(item=item, nextitem=next_item)

            passed = item.session.testsfailed == failures
            yield _Run(item.nodeid, passed, time.monotonic() - start, frozenset(self._switch.reached))
