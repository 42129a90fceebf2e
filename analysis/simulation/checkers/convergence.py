"""Convergence checker: all replicas must have the same state once writes have stopped."""

import reprlib
from collections.abc import Mapping
from typing import Any

from analysis.simulation.checkers.history import HOLDS, Verdict, Violation


def check(states: Mapping[str, Any]) -> Verdict:
    """Check that all replicas have the same state. `states` is keyed by replica name."""
    names = sorted(states)
    for name in names[1:]:
        if states[name] != states[names[0]]:
            difference = _describe_difference(names[0], states[names[0]], name, states[name])
            return Verdict(False, f"at the end of the run, {difference}", code=Violation.DIVERGED_STATE)
    return HOLDS


def _describe_difference(name: str, state: Any, other_name: str, other: Any) -> str:
    """Describe how two states differ. Long states are abbreviated."""
    if isinstance(state, list) and isinstance(other, list):
        for owner, items, peer, peer_items in (
            (name, state, other_name, other),
            (other_name, other, name, state),
        ):
            if missing := [item for item in items if item not in peer_items]:
                return f"{peer} lacks {reprlib.repr(missing)}, which {owner} has"
    if isinstance(state, dict) and isinstance(other, dict):
        keys = [key for key in {**state, **other} if state.get(key) != other.get(key)]
        state, other = (
            {key: whole[key] for key in keys if key in whole} or whole for whole in (state, other)
        )
    return f"{name} has {reprlib.repr(state)}, but {other_name} has {reprlib.repr(other)}"
