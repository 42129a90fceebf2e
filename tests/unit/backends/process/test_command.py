"""Which program a replica runs as a process."""

import os
import sys
from pathlib import Path

import pytest

from loadbalancer import bundled
from loadbalancer.backends.process import command
from loadbalancer.backends.process.command import build_argv
from tests.support.harness import PYTHON, WAIT_TIMEOUT

ROOT = Path(__file__).parents[4]
SAMPLE = [sys.executable, "-P", bundled.__file__, "server"]


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder in which the load balancer runs, with a `python` that knows none of our packages."""
    python = tmp_path / "bin" / "python"
    python.parent.mkdir()
    python.write_text(f'#!/bin/sh\nexec "{os.path.realpath(sys.executable)}" "$@"\n')
    python.chmod(0o755)
    monkeypatch.setenv("PATH", str(python.parent))
    monkeypatch.setattr(command, "_PROBE_TIMEOUT_SECONDS", WAIT_TIMEOUT)
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("", SAMPLE),
        ("python -m server", SAMPLE),
        ("python -m server likes", [*SAMPLE, "likes"]),
        ("python3 -m server", SAMPLE),  # there is no such program here
        ("python -m http.server $PORT", ["python", "-m", "http.server", "$PORT"]),
        (f"{PYTHON} -m server", [sys.executable, "-m", "server"]),
    ],
)
async def test_bundled_services_use_own_interpreter(folder: Path, command: str, expected: list[str]) -> None:
    assert await build_argv(command, os.environ) == expected


@pytest.mark.parametrize("name", ["server.py", "server/__main__.py", "installed/server.py"])
async def test_user_module_takes_precedence(folder: Path, name: str) -> None:
    (folder / name).parent.mkdir(exist_ok=True)
    (folder / name).touch()
    environ = {**os.environ, "PYTHONPATH": str(folder / "installed")}
    assert await build_argv("python -m server", environ) == ["python", "-m", "server"]
    assert await build_argv("", environ) == SAMPLE, "it is not meant when nothing is said"


async def test_ignores_folder_without_main_module(folder: Path) -> None:
    (folder / "server").mkdir()
    (folder / "server" / "index.js").touch()
    assert await build_argv("python -m server", os.environ) == SAMPLE


async def test_checkout_uses_bundled_services(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    assert await build_argv("python -m server likes", os.environ) == [*SAMPLE, "likes"]
