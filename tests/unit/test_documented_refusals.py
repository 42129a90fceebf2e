"""The manual shows the cases in which the load balancer is stricter than other proxies."""

from pathlib import Path

from tests.support.peers.cases import EXCEPTIONS

MANUAL = Path(__file__).parents[2] / "analysis/results/bench/protocols.md"


def test_manual_has_a_row_for_each_rule():
    rows = [f"| {rule['message']} | {rule['result']} | {rule['reason']} |\n" for rule in EXCEPTIONS["rule"]]
    assert f"|---|---|---|\n{''.join(rows)}\n" in MANUAL.read_text("utf-8")
