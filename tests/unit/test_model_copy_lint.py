"""mypy reports a mistyped key in a copy of a model, with the plugin `tools/lint/model_copy.py`."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]

PROGRAM = """
from typing import Self
from pydantic import BaseModel

class Base(BaseModel):
    inherited: int = 0

class Other(Base):
    bad_in_union: int = 0

class Model(Base):
    own: int = 0

    @property
    def bad_property(self) -> int:
        return 0

    def copy_with(self, now: int = 0, **fields: int) -> Self:
        return self.model_copy(update={**fields, "bad_on_self": now})

def copy(model: Model, either: Model | Other, computed: str) -> None:
    model.model_copy()
    model.model_copy(update={"own": 1, "inherited": 1, computed: 1, "bad_literal": 1, "bad_property": 1})
    either.model_copy(update={"bad_in_union": 1})
    model.copy_with(now=1, own=1, bad_keyword=1)
    unrelated = {"anything": 1}
    changes = {"bad_variable": 1} if computed else {}
    if unrelated:
        changes["bad_item"] = 1
        changes.update(bad_update=1)
        changes |= {"bad_merge": 1}
    changes = {**changes, "own": 1}
    model.model_copy(update=changes)
"""


def test_reports_exactly_the_unknown_fields(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    # In the project's directory, mypy finds the configuration and its cache of pydantic.
    argv = [sys.executable, "-m", "mypy", str(tmp_path / "program.py")]
    result = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True)
    reported = re.findall(r'"(\w+)"  \[model-field\]', result.stdout)
    assert set(reported) == set(re.findall(r"bad_\w+", PROGRAM)), result.stdout + result.stderr
    assert result.returncode == 1
