"""The consistency checkers, compared with brute force and with known histories."""

import random
from collections.abc import Sequence
from dataclasses import replace
from itertools import permutations
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from analysis.simulation.checkers import causal, convergence, linearizability, sequential
from analysis.simulation.checkers.history import (
    UNKNOWN,
    Operation,
    Specification,
    freeze,
)
from analysis.simulation.checkers.models import Counter, Lock, Queue, Register, Seats

MODELS: dict[str, tuple[Specification, Sequence[tuple[str, Sequence[Any], Sequence[Any]]]]] = {
    "register": (
        Register(0),
        [("read", [None], [0, 1, 2]), ("write", [1, 2], [None]), ("cas", [(0, 1), (1, 2)], [True, False])],
    ),
    "counter": (Counter(), [("read", [None], [0, 1, 2, 3]), ("add", [1, 2], [None, 1, 2, 3])]),
    "queue": (Queue(), [("put", [1, 2], [None]), ("take", [None], [None, 1, 2])]),
    "seats": (
        Seats(3),
        [("book", [1, 2], [True, False]), ("cancel", [1], [None]), ("left", [None], [0, 1, 2, 3])],
    ),
}


@st.composite
def histories(draw: st.DrawFn, name: str) -> list[Operation]:
    """Draw a short history of up to three clients, which may be inconsistent."""
    _, kinds = MODELS[name]
    clocks = [0.0, 0.0, 0.0]
    history = []
    for _ in range(draw(st.integers(0, 6))):
        client = draw(st.integers(0, 2))
        kind, arguments, results = draw(st.sampled_from(kinds))
        called = clocks[client] + draw(st.integers(0, 3))
        waited = called + draw(st.integers(1, 4))
        clocks[client] = waited + 1
        returned = waited if draw(st.integers(0, 9)) else UNKNOWN
        history.append(
            Operation(
                f"c{client}",
                kind,
                draw(st.sampled_from(arguments)),
                draw(st.sampled_from(results)),
                called,
                returned,
            )
        )
    return history


def is_legal_order(order: Sequence[Operation], specification: Specification) -> bool:
    """Whether a sequence of operations is legal, where those without an outcome may be left out."""

    def go(index: int, state: Any) -> bool:
        if index == len(order):
            return True
        possible, after = specification.apply(state, order[index])
        if possible and go(index + 1, after):
            return True
        return not order[index].completed and go(index + 1, state)

    return go(0, specification.initial)


def is_linearizable(history: Sequence[Operation], specification: Specification) -> bool:
    """Check the definition by brute force over all orders."""
    return any(
        all(
            not later.returned < earlier.called for i, earlier in enumerate(order) for later in order[i + 1 :]
        )
        and is_legal_order(order, specification)
        for order in permutations(history)
    )


def is_sequentially_consistent(history: Sequence[Operation], specification: Specification) -> bool:
    """Check the definition by brute force. An operation whose client gave up may take effect later."""
    return any(
        all(
            not (earlier.client == later.client and later.called < earlier.called and later.completed)
            for i, earlier in enumerate(order)
            for later in order[i + 1 :]
        )
        and is_legal_order(order, specification)
        for order in permutations(history)
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
@given(data=st.data())
def test_checkers_agree_with_brute_force(name: str, data: st.DataObject) -> None:
    history = data.draw(histories(name))
    specification = MODELS[name][0]
    assert bool(linearizability.check(history, specification)) == is_linearizable(history, specification)
    assert bool(sequential.check(history, specification)) == is_sequentially_consistent(
        history, specification
    )


def register_history(operations: int, clients: int, seed: int) -> list[Operation]:
    """A history of a real register: each operation takes effect at a random moment of its interval."""
    rng = random.Random(seed)
    free = [rng.random() for _ in range(clients)]
    intervals = []
    for _ in range(operations):
        client = min(range(clients), key=free.__getitem__)
        called = free[client]
        moment = called + rng.expovariate(1)
        returned = moment + rng.expovariate(1)
        free[client] = returned + rng.expovariate(2)
        intervals.append((moment, called, returned, client))
    history, value = [], None
    for _, called, returned, client in sorted(intervals):
        if rng.random() < 0.5:
            value = rng.randint(1, 9)
            history.append(Operation(f"c{client}", "write", value, None, called, returned))
        else:
            history.append(Operation(f"c{client}", "read", None, value, called, returned))
    return history


@pytest.mark.slow
def test_finds_single_bad_read_in_long_history() -> None:
    history = register_history(10_000, 10, 1)
    assert linearizability.check(history, Register())
    wrong = next(i for i, operation in enumerate(history) if i > 8_000 and operation.kind == "read")
    history[wrong] = replace(history[wrong], result=10)
    verdict = linearizability.check(history, Register())
    assert not verdict
    assert history[wrong] in verdict.operations
    assert history[wrong].describe_call() in verdict.reason


def test_operation_values_are_frozen() -> None:
    assert freeze([1, {"a": [2]}, {3}]) == (1, frozenset({("a", (2,))}), frozenset({3}))
    with pytest.raises(TypeError):
        freeze([bytearray()])


def test_keys_are_checked_independently() -> None:
    history = [
        Operation("a", "write", 1, None, 0, 1, key="x"),
        Operation("a", "read", None, None, 2, 3, key="y"),
        Operation("b", "write", None, None, 2, 3, key="x"),
        Operation("b", "read", None, None, 4, 5, key="x"),
    ]
    assert linearizability.check(history, Register())
    history[3] = replace(history[3], result=1)
    assert not linearizability.check(history, Register())


def test_check_aborts_at_configuration_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(linearizability, "MAX_CONFIGURATIONS", 1000)
    history = [Operation(f"c{n}", "add", 3**n, None, 0, UNKNOWN) for n in range(14)]
    history.append(Operation("reader", "read", None, -1, 1, 2))
    with pytest.raises(linearizability.TooManyConfigurationsError):
        linearizability.check(history, Counter())


W, R, D = "write", "read", "delete"


@pytest.mark.parametrize(
    ("steps", "reason"),
    [
        ([("a", W, "x", 1), ("b", R, "x", 1), ("b", R, "x", None)], "monotonic reads"),
        ([("a", W, "x", 1), ("a", R, "x", None)], "read your writes"),
        ([("a", W, "x", 1), ("a", W, "x", 2), ("b", R, "x", 2), ("b", R, "x", 1)], "monotonic writes"),
        (
            [("a", W, "x", 1), ("b", R, "x", 1), ("b", W, "y", 2), ("c", R, "y", 2), ("c", R, "x", None)],
            "writes follow",
        ),
        ([("a", R, "x", 7)], "7"),
        ([("a", R, "x", 2), ("a", W, "y", 1), ("b", R, "y", 1), ("b", W, "x", 2)], "cycle"),
        ([("a", W, "x", 1), ("b", W, "x", 2), ("c", R, "x", 1), ("c", R, "x", 2), ("d", R, "x", 2)], ""),
        ([("a", W, "x", 1), ("b", R, "x", None), ("b", R, "x", 1)], ""),
        ([("a", W, "x", 1), ("b", D, "x", None), ("a", R, "x", None)], ""),
        ([("a", W, "x", 1), ("a", D, "x", None), ("b", R, "x", 1), ("b", R, "x", None)], ""),
        ([("a", D, "x", None), ("a", W, "x", 1), ("a", R, "x", None)], "read your writes"),
        ([("a", W, "x", 1), ("a", R, "x", None), ("a", D, "x", None)], "read your writes"),
    ],
)
def test_causal_consistency_and_session_guarantees(
    steps: Sequence[tuple[str, str, str, Any]], reason: str
) -> None:
    history = [
        Operation(client, kind, value if kind == W else None, value if kind == R else None, n, n + 0.5, key)
        for n, (client, kind, key, value) in enumerate(steps)
    ]
    verdict = causal.check(history)
    assert bool(verdict) == (not reason)
    assert reason in verdict.reason
    if reason:
        assert verdict.operations


@given(st.integers(0, 10_000))
def test_linearizable_implies_weaker_models(seed: int) -> None:
    written = iter(range(1, 1000))
    distinct: dict[int, int] = {}
    history = []
    current = None
    for n, operation in enumerate(register_history(12, 3, seed)):
        if operation.kind == W:
            current = distinct[n] = next(written)
            history.append(replace(operation, argument=current))
        else:
            history.append(replace(operation, result=current))
    assert linearizability.check(history, Register())
    assert sequential.check(history, Register())
    assert causal.check(history)


def test_causal_checker_rejects_duplicate_writes() -> None:
    twice = [Operation("a", W, 1, None, 0, 1), Operation("b", W, 1, None, 0, 1)]
    with pytest.raises(ValueError, match="1"):
        causal.check(twice)


def test_convergence() -> None:
    assert convergence.check({"a": {1}, "b": {1}})
    assert "{2}" in convergence.check({"a": {1}, "b": {2}}).reason


def test_formats_times_without_exponent() -> None:
    assert str(Operation("c1", "write", 1, None, 5e-324, 16.0)) == "c1 write(1), steps 0 to 16"
    assert str(Operation("c1", "write", 1, None, 0.2437, 1_234_560.0)) == "c1 write(1), steps 0.2 to 1234560"


@pytest.mark.parametrize(
    ("first", "second", "holds"), [(False, False, True), (True, False, True), (True, True, False)]
)
def test_contending_lock_attempts_may_both_fail(first: bool, second: bool, holds: bool) -> None:
    history = [Operation("c1", "acquire", None, first, 0, 2), Operation("c2", "acquire", None, second, 1, 5)]
    assert linearizability.check(history, Lock()).holds is holds
    assert linearizability.check([*history, Operation("c1", "release", None, None, 3, 4)], Lock())
