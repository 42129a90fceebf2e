"""Many more random sequences than `make test` runs agree with the model of configuration changes."""

import pytest

from tests.support.control.change_sequences import check_sequences
from tests.support.fuzzing import FUZZ_FACTOR


@pytest.mark.sampled
@pytest.mark.timeout(900)  # A shard takes up to a minute of CPU time, on cores that other tests share.
@pytest.mark.parametrize("shard", range(1, 13))
def test_random_sequences_agree_with_the_model(shard: int) -> None:
    check_sequences(shard, 25 * FUZZ_FACTOR)
