"""Verdicts name the kind of violation, and the operations and values that show it."""

import pytest

from analysis.simulation.checkers import linearizability
from analysis.simulation.checkers.history import UNKNOWN, Operation, Violation
from analysis.simulation.counterexample import find_concurrent_operations
from analysis.simulation.exercises.clients import LogClient
from analysis.simulation.options import parse_settings
from analysis.simulation.search import settings_to_args


def write(value: int, called: float, returned: float = UNKNOWN) -> Operation:
    return Operation(f"w{value}", "write", value, None, called, returned)


def read(result: object, called: float, returned: float) -> Operation:
    return Operation("r", "read", None, result, called, returned)


def append(value: int, position: int, called: float, returned: float) -> Operation:
    return Operation("a", "append", value, position, called, returned)


@pytest.mark.parametrize(
    ("history", "code"),
    [
        ([read(7, 0, 1)], Violation.UNKNOWN_VALUE),
        ([write(7, 0, 1), read(None, 2, 3)], Violation.STALE_READ),
        ([write(7, 0, 1), write(0, 2, 3), read(7, 4, 5)], Violation.STALE_READ),
        ([write(7, 0), read(7, 1, 2), write(8, 3, 4), read(7, 5, 6)], Violation.STALE_READ),
        ([write(7, 0, 2), write(8, 1, 2), read(8, 3, 5), read(7, 4, 6)], Violation.ALTERNATING_READS),
        ([write(7, 0), read(7, 1, 2), read(None, 3, 4)], Violation.REGRESSED_READ),
        ([write(7, 0, 2), write(8, 1), read(8, 3, 4), read(7, 5, 6)], Violation.ALTERNATING_READS),
        (
            [write(7, 0), write(8, 0), read(7, 1, 2), read(8, 3, 4), read(7, 5, 6)],
            Violation.ALTERNATING_READS,
        ),
    ],
)
def test_register_verdict_lists_exactly_the_conflict(history: list[Operation], code: Violation) -> None:
    verdict = linearizability.check([*history, write(99, 100, 101)])
    assert (verdict.code, verdict.operations) == (code, tuple(history))
    assert repr(history[-1].result) in verdict.reason


def test_repeated_values_get_no_specific_explanation() -> None:
    verdict = linearizability.check([write(7, 0, 1), write(7, 2, 3), read(None, 4, 5)])
    assert (verdict.holds, verdict.code) == (False, None)


@pytest.mark.parametrize(
    ("last", "code", "value"),
    [
        (read((55, 55), 2, 3), Violation.DUPLICATE_VALUE, "55"),
        (read((55, 66), 2, 3), Violation.UNKNOWN_VALUE, "66"),
        (read((), 2, 3), Violation.MISSING_ENTRY, "55"),
        (append(66, 0, 2, 3), Violation.CONFLICTING_ENTRIES, "66"),
        (append(66, 44, 2, 3), Violation.INVALID_POSITION, "44"),
    ],
)
def test_log_verdict_names_the_value(last: Operation, code: Violation, value: str) -> None:
    verdict = LogClient.judge("linearizable", [append(55, 0, 0, 1), last])
    assert (verdict.code, verdict.operations[-1]) == (code, last)
    assert value in verdict.reason


def test_concurrent_operations_overlap_the_start_of_the_last_conflicting_one() -> None:
    history = [read(None, 0, 1), read(None, 2, 9), write(7, 3, 4), read(None, 5, 9), read(7, 6, 7)]
    assert find_concurrent_operations(dict(enumerate(history)), [2, 3]) == [1]


def test_patience_is_another_name_of_the_client_timeout() -> None:
    current = ["--client-timeout", "50", "--require-responses"]
    settings = parse_settings("abd", ["--patience", "50", "--require-responses"])
    assert settings == parse_settings("abd", current)
    assert settings_to_args(settings) == current
