"""Configuration changes agree with their reference model in random sequences."""

import pytest

from tests.support.control.change_sequences import check_sequences


@pytest.mark.slow
def test_random_sequences_agree_with_the_model() -> None:
    check_sequences(0, 8)
