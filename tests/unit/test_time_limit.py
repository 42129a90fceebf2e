"""A test that hangs fails by name, and the tests after it still run."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.support.harness import WAIT_TIMEOUT
from tests.support.releases import ROOT

pytestmark = pytest.mark.slow

TESTS = """
import asyncio
import threading

import pytest

hangs = pytest.mark.timeout(0.5)

@pytest.fixture
def endless_teardown():
    yield
    threading.Event().wait()

@hangs
async def test_waits():
    await asyncio.Event().wait()

@hangs
async def test_waits_in_cleanup():
    try:
        await asyncio.Event().wait()
    finally:
        await asyncio.Event().wait()

@hangs
def test_blocks_twice(endless_teardown):
    threading.Event().wait()

async def test_passes():
    await asyncio.sleep(0)
"""


def test_hanging_tests_fail_by_name(tmp_path: Path) -> None:
    (tmp_path / "cases").mkdir()
    shutil.copy(ROOT / "conftest.py", tmp_path)
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    shutil.copy(ROOT / "tests/conftest.py", tmp_path / "cases")
    (tmp_path / "cases/test_hang.py").write_text(TESTS)

    run = subprocess.run(
        [sys.executable, "-m", "pytest", "--junit-xml=report.xml", "cases"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_ADDOPTS": ""},
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
    )

    cases = list(ElementTree.parse(tmp_path / "report.xml").iter("testcase"))
    failed = {case.attrib["name"].partition("[")[0] for case in cases if len(case)}
    passed = {case.attrib["name"].partition("[")[0] for case in cases if not len(case)}
    assert failed == {"test_waits", "test_waits_in_cleanup", "test_blocks_twice"}, run.stdout
    assert passed == {"test_passes"}, run.stdout
