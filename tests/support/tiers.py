"""Decides in which tier each case of a test runs. `tests/README.md` describes the markers."""

import re
from collections import defaultdict

import pytest

ASGI_CASE = re.compile(r"\[.*(?<![\w/.])asgi(?![\w/.])")
"""Finds the lane among the parameters in a test's name, but not a path such as `downstream/asgi`."""


def assign_tiers(items: list[pytest.Item]) -> None:
    """Add the markers `slow` and `long` to the cases that have them by rule."""
    cases_by_test: defaultdict[str, list[pytest.Item]] = defaultdict(list)
    for item in items:
        cases_by_test[item.nodeid.partition("[")[0]].append(item)

    for test, cases in cases_by_test.items():
        _mark_asgi_cases(cases)
        _mark_cases_beyond_sample(cases)
        if not test.startswith("tests/unit/"):
            _mark_end_to_end_cases(cases)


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


def _mark_end_to_end_cases(cases: list[pytest.Item]) -> None:
    """Leave only the first case of a smoke test in the main tier. The others often start a server."""
    cases_in_ci = _list_cases_in_ci(cases)
    main_case = None
    if cases_in_ci and cases_in_ci[0].get_closest_marker("smoke") is not None:
        main_case = cases_in_ci[0]

    for case in cases:
        if case is not main_case:
            case.add_marker("slow")


def _list_cases_in_ci(cases: list[pytest.Item]) -> list[pytest.Item]:
    return [case for case in cases if case.get_closest_marker("long") is None]
