"""The rules for the layout of `tests`."""

from pathlib import Path

import pytest

from tests.support.folders import write_files
from tools.lint.imported_tests import find_violations

TESTS = Path(__file__).parents[1]


def test_readme_lists_every_folder() -> None:
    files = [*TESTS.glob("*/*.py"), *TESTS.glob("e2e/*/*.py")]
    folders = {file.parent.relative_to(TESTS).as_posix() for file in files}
    readme = (TESTS / "README.md").read_text()
    assert {folder for folder in folders if f"]({folder})" not in readme} == set()


@pytest.mark.parametrize(
    ("source", "violations"),
    [
        ("from tests.unit.test_ring import make_ring", 1),
        ("from tests.unit import test_ring", 1),
        ("from . import test_ring", 1),
        ("def load():\n    import tests.unit.test_ring", 1),
        ("from tests.docker.conftest import fleet", 1),
        ("from tests.support.harness import request", 0),
        ("from aiohttp.test_utils import TestServer", 0),
    ],
)
def test_import_of_a_test_file_is_reported(tmp_path: Path, source: str, violations: int) -> None:
    root = write_files(tmp_path / "project", {"tests/test_example.py": source})
    assert len(list(find_violations(root))) == violations
