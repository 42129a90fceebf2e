"""Decides in which tier each case of a test runs. `tests/README.md` describes the markers."""

import re
from collections import defaultdict
from functools import cache
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]

SCENARIO_IMPORT = re.compile(
    r"^from tests\.support\.(control|fleet\.deployments|fleet\.visited_service)\b", re.MULTILINE
)
"""Finds the import of a rig that runs a control plane, or a service with its deployments."""

ASGI_CASE = re.compile(r"\[.*(?<![\w/.])asgi(?![\w/.])")
"""Finds the lane among the parameters in a test's name, but not a path such as `downstream/asgi`."""


@cache
def is_scenario_file(path: Path) -> bool:
    """Return whether the tests of a file run the whole system, so that they are slow by default.

    End-to-end tests run it in real processes. The platform's scenarios run it in virtual time.
    """
    if path.is_relative_to(TESTS / "unit/platform"):
        return SCENARIO_IMPORT.search(path.read_text("utf-8")) is not None
    return not path.is_relative_to(TESTS / "unit")


@cache
def may_have_main_tests(path: Path) -> bool:
    """Return whether the main tier must collect a file or a folder, without importing anything."""
    if path.is_dir():
        return any(may_have_main_tests(file) for file in path.rglob("test_*.py"))
    if not path.match("test_*.py"):
        return False

    source = path.read_text("utf-8")
    if "\npytestmark = pytest.mark.slow\n" in source:
        return False
    return not is_scenario_file(path) or "pytest.mark.smoke" in source


def assign_tiers(items: list[pytest.Item]) -> None:
    """Add the markers `slow` and `long` to the cases that have them by rule."""
    cases_by_test: defaultdict[str, list[pytest.Item]] = defaultdict(list)
    for item in items:
        cases_by_test[item.nodeid.partition("[")[0]].append(item)

    for cases in cases_by_test.values():
        _mark_asgi_cases(cases)
        _mark_cases_beyond_sample(cases)
        if is_scenario_file(cases[0].path):
            _mark_scenario_cases(cases)


def _mark_asgi_cases(cases: list[pytest.Item]) -> None:
    """Leave the cases with `--lane asgi` to `make long`, unless they are part of the conformance sample.

    Both lanes share everything behind the client's connection, so most tests would repeat themselves. A test
    that has no other case is about that lane, and stays.
    """
    asgi_cases = [case for case in cases if ASGI_CASE.search(case.name)]
    if len(asgi_cases) == len(cases):
        return

    for case in asgi_cases:
        if case.get_closest_marker("conformance") is None:
            case.add_marker("long")


def _mark_cases_beyond_sample(cases: list[pytest.Item]) -> None:
    marker = cases[0].get_closest_marker("sampled")
    if marker is None:
        return

    count = marker.args[0] if marker.args else 1
    for case in _list_cases_in_ci(cases)[count:]:
        case.add_marker("long")


def _mark_scenario_cases(cases: list[pytest.Item]) -> None:
    """Leave only the first case of a smoke test in the main tier. Each case starts a whole system."""
    cases_in_ci = _list_cases_in_ci(cases)
    main_case = None
    if cases_in_ci and cases_in_ci[0].get_closest_marker("smoke") is not None:
        main_case = cases_in_ci[0]

    for case in cases:
        if case is not main_case:
            case.add_marker("slow")


def _list_cases_in_ci(cases: list[pytest.Item]) -> list[pytest.Item]:
    return [case for case in cases if case.get_closest_marker("long") is None]
