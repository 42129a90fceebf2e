"""Reduces a failing history to a small set of conflicting operations."""

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from analysis.simulation.checkers.history import UNKNOWN, Operation, Verdict
from analysis.simulation.checkers.linearizability import TooManyConfigurationsError

MAX_OPERATIONS = 150
"""Maximum number of operations in a history to minimize. Longer histories would take too much time."""
MAX_OPEN_UPDATES = 6
"""Maximum number of incomplete updates in a reduced history. The checker must try all of their orders."""
MAX_CONCURRENT_OPERATIONS = 2
"""Maximum number of operations that are listed only because they overlap a violation."""

NumberedHistory = dict[int, Operation]


def minimize_counterexample(
    history: NumberedHistory,
    verdict: Verdict,
    reads: frozenset[str],
    judge: Callable[[list[Operation]], Verdict],
) -> tuple[int, ...]:
    """Return the numbers of a small set of operations that suffices to show a consistency violation.

    An operation is unnecessary if the check still fails when the operation's response is removed. If it is a
    read, or a write whose value nobody read, it is then dropped entirely. Any other update may take effect
    even without a response, so it stays if another operation's result depends on it.

    Args:
        history: Operations by number.
        verdict: The failing verdict for the full history.
        reads: Names of the read-only operations.
        judge: The consistency check.
    """

    def violates(history: NumberedHistory) -> bool:
        try:
            return not judge(list(history.values()))
        except (TooManyConfigurationsError, ValueError):
            return False

    last_return = max(
        (operation.returned for operation in verdict.operations if operation.completed), default=UNKNOWN
    )
    minimal = {number: operation for number, operation in history.items() if operation.called <= last_return}
    if len(minimal) > MAX_OPERATIONS or not violates(minimal):
        return tuple(
            sorted(number for number, operation in history.items() if operation in verdict.operations)
        )
    keys = {operation.key for operation in verdict.operations}
    if violates(
        same_keys := {number: operation for number, operation in minimal.items() if operation.key in keys}
    ):
        minimal = same_keys
    for number in sorted(minimal, reverse=True):
        candidate = _drop_response(minimal, number, reads)
        if sum(not operation.completed for operation in candidate.values()) <= MAX_OPEN_UPDATES and violates(
            candidate
        ):
            minimal = candidate
    return tuple(sorted(_relevant_operations(minimal)))


def find_concurrent_operations(history: NumberedHistory, conflicting: Sequence[int]) -> list[int]:
    """Return the numbers of other operations that were in progress when the last conflicting one was called.

    They are not needed to prove the violation, but in a simplified run they are often its cause.
    """
    start = max((history[number].called for number in conflicting), default=0)
    overlapping = [
        number
        for number, operation in sorted(history.items())
        if number not in conflicting and operation.called < start < operation.returned
    ]
    return overlapping[-MAX_CONCURRENT_OPERATIONS:]


def _drop_response(history: NumberedHistory, number: int, reads: frozenset[str]) -> NumberedHistory:
    operation = history[number]
    others = {other: entry for other, entry in history.items() if other != number}
    seen = {token for entry in others.values() for token in _tokenize((entry.argument, entry.result))}
    if operation.kind in reads or (operation.kind == "write" and not seen & _tokenize(operation.argument)):
        return others  # No result depends on this operation, so removing it cannot create a violation.
    return {**history, number: replace(operation, result=None, returned=UNKNOWN)}


def _relevant_operations(history: NumberedHistory) -> Iterator[int]:
    """Yield the numbers of the completed operations, and of the incomplete updates that they may have
    observed.
    """
    completed = [operation for operation in history.values() if operation.completed]
    keys = {operation.key for operation in completed}
    seen = {token for operation in completed for token in _tokenize(operation.result)}
    for number, operation in history.items():
        if operation.completed or (operation.key in keys and seen & _tokenize(operation.argument)):
            yield number


def _tokenize(value: object) -> set[str]:
    return set() if value is None else set(re.findall(r"[\w-]+", repr(value)))
