"""What a student has saved with an earlier release still opens: the code of an exercise, and a trace."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from analysis.__main__ import commands
from tests.support.releases import WITH_MIDDLEWARE, read_release

LADDER = "analysis/simulation/exercises/ladder.toml"

TRACE = Path(__file__).with_name("stored") / "trace-1.0.1.jsonl"
"""The output of `simulate write_all --steps 60 --patience 150 --trace`."""


def test_code_that_is_saved_under_the_name_of_an_exercise_is_graded(tmp_path):
    ladder = tomllib.loads(read_release(WITH_MIDDLEWARE, LADDER)[LADDER])
    starters = {name: table["start"] for name, table in ladder.items() if "start" in table}
    assert starters

    for name, code in starters.items():
        (file := tmp_path / f"{name}.py").write_text(code)
        result = CliRunner().invoke(commands, ["simulate", str(file), "--exercise", name, "--no-shrink"])
        # A starter is a wrong solution. A program that cannot run would exit with 2.
        assert (result.exit_code, type(result.exception)) == (1, SystemExit), result.output


def test_trace_is_replayed(tmp_path):
    page = tmp_path / "replay.html"
    assert CliRunner().invoke(commands, ["replay", str(TRACE), str(page)]).exit_code == 0
    assert "Write(1)" in page.read_text()


def test_a_missing_release_is_a_failure_in_ci(tmp_path):
    test = f"{__file__}::{test_code_that_is_saved_under_the_name_of_an_exercise_is_graded.__name__}"
    env = {**os.environ, "CI": "true", "PYTEST_ADDOPTS": "", "GIT_DIR": str(tmp_path)}
    options = ["-p", "no:cacheprovider", f"--basetemp={tmp_path / 'inner'}"]
    argv = [sys.executable, "-m", "pytest", *options, test]

    result = subprocess.run(argv, env=env, capture_output=True, text=True)
    assert result.returncode == pytest.ExitCode.TESTS_FAILED, result.stdout
    assert f"commit {WITH_MIDDLEWARE}" in result.stdout
