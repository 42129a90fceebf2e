"""What `pytest` does if a developer runs it without `make`."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.support.releases import ROOT

pytestmark = pytest.mark.slow

TESTS_OF_EACH_TIER = """
import pytest

def test_main(): pass

@pytest.mark.slow
def test_slow(): pass

@pytest.mark.long
def test_long(): pass
"""


@pytest.fixture
def clone(tmp_path):
    shutil.copytree(ROOT / "tests/support", tmp_path / "tests/support")
    for name in ("conftest.py", "hatch_build.py", "pyproject.toml", "tests/__init__.py", "tests/conftest.py"):
        shutil.copy(ROOT / name, tmp_path / name)

    (tmp_path / "tests/unit").mkdir()
    (tmp_path / "tests/unit/test_each.py").write_text(TESTS_OF_EACH_TIER)
    return tmp_path


def run_pytest(clone, *arguments):
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    command = [sys.executable, "-m", "pytest", "-q", "-rp", f"--basetemp={clone / 'tmp'}", *arguments]
    return subprocess.run(command, cwd=clone, env=env, capture_output=True, text=True)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], {"main"}),
        (["-n", "1"], {"main"}),
        (["tests/unit"], {"main", "slow"}),
        (["-m", "not long"], {"main", "slow"}),
        (["-n", "1", "-m", "long"], {"long"}),
        (["-k", "test_slow"], {"slow"}),
        (["--group", "control"], {"main", "slow"}),
    ],
)
def test_main_tier_is_the_default_unless_tests_are_selected(clone, arguments, expected):
    result = run_pytest(clone, *arguments)

    passed = {line.rpartition("_")[2] for line in result.stdout.splitlines() if line.startswith("PASSED")}
    assert passed == expected, result.stdout + result.stderr
    assert ("make test-all" in result.stdout) == (expected == {"main"})


def test_missing_package_is_named_in_one_line(clone):
    file = clone / "pyproject.toml"
    added = """\ntest = ["absent-package", "for-another-system; sys_platform == 'other'","""
    file.write_text(file.read_text().replace("\ntest = [", added))

    for module in ("hypothesis", "pytest_asyncio", "pytest_timeout", "xdist"):
        (clone / f"{module}.py").write_text("raise ModuleNotFoundError")

    result = run_pytest(clone)

    (line,) = (result.stdout + result.stderr).splitlines()
    assert result.returncode == 1
    assert "absent-package" in line
    assert "for-another-system" not in line
