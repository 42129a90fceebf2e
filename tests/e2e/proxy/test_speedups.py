"""The C extension, compared with the Python code under ASan and UBSan."""

import shutil
from pathlib import Path

import pytest

from tests.speedups.differential import run_with_sanitizers
from tests.support.fuzzing import FUZZ_FACTOR


@pytest.mark.skipif(shutil.which("gcc") is None, reason="gcc is not installed")
def test_extension_matches_python(tmp_path: Path) -> None:
    outcomes = run_with_sanitizers(tmp_path, 4000 * FUZZ_FACTOR)
    assert {outcome for outcome, count in outcomes.items() if count >= 100} == {
        *("request scanned", "request declined"),
        *("response scanned", "response complete", "response declined"),
        *("block decoded", "block malformed", "block too large"),
        *("header missing", "header found", "header repeated"),
    }
