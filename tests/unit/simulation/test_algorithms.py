"""The built-in algorithms keep their guarantees under faults, and broken variants are caught."""

from pathlib import Path
from typing import Any

import pytest

from analysis.simulation.faults import Draws, Storage
from analysis.simulation.search import search_seeds
from analysis.simulation.settings import Settings
from tests.support.fuzzing import EXAMPLES, FUZZ_FACTOR

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("algorithm", "nodes"),
    [
        ("abd", 5),
        ("raft", 5),
        ("bookings", 5),
        ("lazy_replication", 4),
        ("lazy_likes", 4),
        ("primary_backup", 4),
        ("gossip_counter", 5),
    ],
)
def test_algorithm_keeps_guarantees(algorithm: str, nodes: int) -> None:
    settings = Settings(algorithm, steps=1000, nodes=nodes)
    result = search_seeds(settings, EXAMPLES, processes=1 if FUZZ_FACTOR == 1 else None)
    assert result.violation is None, result.describe()
    assert not result.undecided
    assert len(result.empty) <= result.runs / 10, "faults rarely leave nothing to check"
    assert not result.errors
    assert result.operations > 10 * EXAMPLES


RETRIES = {"nodes": 3, "clients": 5, "steps": 1500, "patience": 50.0, "draws": Draws(partitions=6)}
"""Clients with a short timeout, so that several replicas accept the same call."""

OPTIONS: dict[str, dict[str, Any]] = {
    "lazy_without_copies": {"nodes": 4},
    "lazy_without_ids": RETRIES,
    "lazy_by_the_last_record": RETRIES,
    "bookings_reads_decide": {"clients": 6, "steps": 3000, "reorder": 0.2},
}
"""Search settings that are needed to catch some of the broken algorithms."""


@pytest.mark.long
@pytest.mark.parametrize(
    "file", [*Path(__file__).parent.glob("broken/[a-z]*.py")], ids=lambda file: file.stem
)
def test_search_catches_broken_algorithm(file: Path) -> None:
    result = search_seeds(Settings(str(file), **OPTIONS.get(file.stem, {})), 1000)
    assert result.violation is not None, result.describe()


@pytest.mark.parametrize(
    ("algorithm", "draws"),
    [
        ("abd", Draws(crashes=8, storage=Storage.LOST)),
        ("raft", Draws(crashes=8, storage=Storage.LOST)),
        ("primary_backup", Draws(partitions=3)),
        ("gossip_counter", Draws(crashes=4, storage=Storage.LOST)),
    ],
)
def test_documented_faults_break_algorithm(algorithm: str, draws: Draws) -> None:
    settings = Settings(algorithm, nodes=3, steps=1000, draws=draws)
    assert search_seeds(settings, 200, processes=1).violation is not None
