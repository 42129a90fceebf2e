"""The sweep of per-request options, without callgrind."""

import subprocess
import sys
from pathlib import Path

import pytest

from analysis.bench import sweep, sweep_subject


@pytest.mark.smoke  # CI runs the main tier on the distribution's Python, whose `ssl` module can do less.
def test_every_case_serves_its_requests(tmp_path: Path) -> None:
    """The subject fails unless every response has the status 200."""
    command = [sys.executable, "-P", sweep_subject.__file__, str(tmp_path), *sweep_subject.CASES]
    subprocess.run(command, input=b"\n", check=True)
    assert '"GET /items/' in (tmp_path / "access.log").read_text()


def test_table_marks_options_that_add_more_than_a_third() -> None:
    table = sweep.format_table({"build": {"plain": 30_040.0, "via": 33_000.0, "policy random": 45_000.0}})
    assert table.splitlines()[2:] == [
        "| plain | 30,000 |",
        "| `policy` random | **+50%** |",
        "| `via` | +10% |",
    ]
