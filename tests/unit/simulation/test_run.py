"""Simulator runs: determinism, fault injection, and verdicts that catch known-incorrect algorithms."""

import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from analysis.simulation import faults
from analysis.simulation.faults import Draws
from analysis.simulation.run import Settings, simulate
from tests.support.simulation import fingerprint

ROOT = Path(__file__).parents[3]

ALL_FAULTS = Draws(crashes=2, pauses=1, partitions=1, slows=1, skews=1)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["write_all", "majority"])
def test_finds_violations_in_naive_algorithms(algorithm: str) -> None:
    verdicts = [
        simulate(Settings(algorithm, clients=2, steps=500, seed=seed), record=False).verdict
        for seed in range(20)
    ]
    violations = [verdict for verdict in verdicts if verdict.holds is False]
    assert violations
    assert all(verdict.operations and verdict.check == "linearizable" for verdict in violations)


def test_majority_is_correct_for_single_client() -> None:
    for seed in range(10):
        settings = Settings("majority", clients=1, steps=1000, seed=seed, loss=0.02, draws=ALL_FAULTS)
        outcome = simulate(settings, record=False)
        assert outcome.verdict.holds, outcome.verdict.sentence
        assert outcome.lost


@pytest.mark.parametrize("nodes", [1, 2, 3, 4])
def test_majority_works_for_any_cluster_size(nodes: int) -> None:
    outcome = simulate(Settings("majority", nodes=nodes, clients=1, steps=500), record=False)
    assert outcome.verdict.holds
    assert not outcome.errors
    assert len(outcome.history) > 5


@pytest.mark.slow
def test_traces_are_deterministic_across_processes() -> None:
    done = subprocess.run(
        [sys.executable, fingerprint.__file__],
        env={**os.environ, "PYTHONHASHSEED": "1", "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.strip() == fingerprint.fingerprint()


def test_trace_records_all_faults() -> None:
    lines = simulate(Settings("majority", steps=600, seed=3, draws=ALL_FAULTS)).trace
    kinds = {json.loads(line)["e"] for line in lines}
    assert {"crash", "restart", "pause", "resume", "partition", "heal", "slow", "skew"} < kinds


def test_generated_faults_round_trip() -> None:
    drawn = faults.draw_faults(5, ["n1", "n2", "n3"], 1000, ALL_FAULTS)
    written = tuple(faults.parse_fault(fault.option.removeprefix("--"), str(fault)) for fault in drawn)
    assert written == drawn
    settings = Settings("majority", nodes=3, steps=1000, seed=5, draws=ALL_FAULTS)
    assert simulate(settings).trace == simulate(replace(settings, draws=Draws(), faults=written)).trace


def test_node_error_names_line(tmp_path: Path) -> None:
    file = tmp_path / "mine.py"
    file.write_text(
        "from analysis.simulation.messages import Read\n"
        "from server.cluster.endpoints import endpoint\n"
        "from server.cluster.node import Node\n"
        "class Mine(Node):\n"
        "    @endpoint(Read)\n"
        "    def read(self, message, sender):\n"
        "        return 1 / 0\n"
    )
    outcome = simulate(Settings(str(file), steps=200))
    assert "read: line 7: ZeroDivisionError: division by zero" in outcome.errors[0]
