"""The lint rule that keeps other modules from changing replicas and instances."""

import shutil
from pathlib import Path

import pytest

from tools.lint.ownership import OWNERS, find_violations

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[4]


@pytest.mark.parametrize(
    ("statement", "count"),
    [
        ("replica.restarts += 1", 1),
        ("self._instance.problem, other.next_start_at = '', 0", 2),
        ("replica.instances.append(instance)", 1),
        ("replica_set.replicas.remove(replica)", 1),
        ("replica.mark_gone()", 1),
        ("self.reason = replica.reason", 0),
        ("replica_set.remove(replica)", 0),
    ],
)
def test_reports_changes_that_bypass_the_owner(tmp_path: Path, statement: str, count: int) -> None:
    for owner in OWNERS.values():
        (tmp_path / owner).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / owner, tmp_path / owner)
    (tmp_path / "loadbalancer/other.py").write_text(f"import loadbalancer.fleet\n{statement}\n")
    assert len(list(find_violations(tmp_path))) == count
