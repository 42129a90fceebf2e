"""Configuration changes agree with their reference model in random sequences."""

import pytest

from tests.unit.control.history_fuzz import draw_sequences, run_sequence


def check_sequences(seed: int, count: int) -> None:
    for sequence in draw_sequences("changes", seed, count):
        steps, error = run_sequence("changes", sequence)
        if error:
            pytest.fail("\n".join([*steps, error]))


@pytest.mark.slow
def test_random_sequences_agree_with_the_model() -> None:
    check_sequences(0, 8)
