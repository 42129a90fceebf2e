"""`make mutants` lists exactly the conditions that no test misses."""

import os
import subprocess
import sys

import pytest

from tests.support.harness import WAIT_TIMEOUT
from tests.support.releases import ROOT

pytestmark = pytest.mark.slow

SOURCE = """\
import os

def may_enter(age, has_ticket, is_banned=False):
    if is_banned:
        return False
    if age >= 18 and has_ticket:
        return True
    return False

def survive(is_safe):
    if is_safe:
        return True
    os._exit(1)
"""

TESTS = """
from door import may_enter, survive

def test_adult():
    assert may_enter(30, True)

def test_child():
    assert not may_enter(10, True)

def test_asserts_too_little():
    assert may_enter(30, False) is not None

def test_is_broken():
    assert may_enter(30, True, is_banned=True)

def test_survives():
    assert survive(True)
"""

CONFTEST = """
def pytest_addoption(parser):
    parser.addoption("--main-tier", action="store_true")
"""


@pytest.fixture
def run_mutants(tmp_path):
    (tmp_path / "door.py").write_text(SOURCE)
    (tmp_path / "test_door.py").write_text(TESTS)
    (tmp_path / "conftest.py").write_text(CONFTEST)
    environment = os.environ | {
        "PYTHONPATH": str(ROOT),
        "PYTEST_ADDOPTS": "--disable-plugin-autoload -p pytest_timeout",
    }

    def run(*arguments):
        command = [sys.executable, "-m", "tools.mutants", *arguments, "--tests", "test_door.py"]
        return subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=WAIT_TIMEOUT
        )

    return run


def test_lists_the_conditions_that_no_passing_test_holds(run_mutants, tmp_path):
    result = run_mutants("door.py", "--processes", "1")

    assert result.returncode == 0, result.stderr
    assert result.stdout.strip().splitlines()[1:] == [
        "test_door.py::test_is_broken fails without a mutant, so it is left out.",
        "door.py:4: `is_banned` is always False (passes 0 tests)",
        "door.py:6: `has_ticket` is always True (passes 1 tests)",
        "2 of 5 mutants survive.",
    ]
    assert (tmp_path / "door.py").read_text() == SOURCE


def test_count_limits_the_sample(run_mutants):
    assert " of 3 mutants" in run_mutants("door.py", "--count", "3").stdout


@pytest.mark.parametrize("arguments", [["window.py"], ["door.py", "--processes", "0"], ["conftest.py"]])
def test_refuses_bad_arguments(run_mutants, arguments):
    result = run_mutants(*arguments)

    assert (result.returncode, result.stdout) == (2, "")


def test_refuses_to_run_without_tests(run_mutants, tmp_path):
    (tmp_path / "test_door.py").write_text("")

    result = run_mutants("door.py")

    assert result.returncode == 2
    assert "No quick test was found." in result.stdout
