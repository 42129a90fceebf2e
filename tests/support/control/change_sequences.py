"""Runs random sequences of `change_machine`."""

import pytest

from tests.support.control.history_fuzz import draw_sequences, run_sequence


def check_sequences(seed: int, count: int) -> None:
    for sequence in draw_sequences("changes", seed, count):
        steps, error = run_sequence("changes", sequence)
        if error:
            pytest.fail("\n".join([*steps, error]))
