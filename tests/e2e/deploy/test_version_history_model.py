"""Many more random sequences than CI runs agree with the reference model of the version history."""

import pytest
from hypothesis import seed, settings
from hypothesis.stateful import run_state_machine_as_test

from tests.support.control.history_machine import VersionHistoryMachine
from tests.support.fuzzing import FUZZ_FACTOR


@pytest.mark.long
@pytest.mark.timeout(900)  # A shard takes up to a minute of CPU time, on cores that other tests share.
@pytest.mark.parametrize("shard", range(4))
def test_random_sequences_agree_with_the_model(shard: int) -> None:
    @seed(shard)
    class SeededMachine(VersionHistoryMachine):
        """Draws other sequences than the other shards."""

    options = settings(max_examples=50 * FUZZ_FACTOR, stateful_step_count=12)
    run_state_machine_as_test(SeededMachine, settings=options)
