"""The client commands import only what they need, and nothing that a laptop may lack."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.releases import ROOT

pytestmark = pytest.mark.slow

UNIX_ONLY = ("fcntl", "grp", "pwd", "resource", "termios", "uvloop")

SERVER = {
    *("aiodocker", "cryptography", "httptools", "hypercorn", "prometheus_client", "quart", "structlog"),
    *(
        f"loadbalancer.{name}"
        for name in ("admin", "app", "backends", "control", "proxy", "telemetry", "tls")
    ),
    *("loadbalancer.config.settings", "loadbalancer.net.listeners"),
}

PROGRAM = f"""
import atexit, json, sys
sys.modules.update(dict.fromkeys({UNIX_ONLY!r}))  # Importing these now fails.
atexit.register(lambda: print(json.dumps([*sys.modules])))
from loadbalancer.cli.main import main
main()
"""


@pytest.mark.parametrize(
    ("arguments", "exit_status", "needed", "unneeded"),
    [
        ("--help", 0, "click", {"aiohttp", "pydantic", "rich", "yarl"}),
        ("status --url unix:{0}/absent", 1, "aiohttp", {"pathspec", "pydantic"}),
        ("deploy shop:2 --url unix:{0}/absent", 1, "aiohttp", {"pathspec", "pydantic"}),
        ("deploy --folder {0} --dry-run", 0, "pathspec", {"aiohttp"}),
    ],
)
def test_client_command_imports(
    tmp_path: Path, arguments: str, exit_status: int, needed: str, unneeded: set[str]
) -> None:
    (tmp_path / "app.py").write_text("pass\n")
    command = [sys.executable, "-c", PROGRAM, *(word.format(tmp_path) for word in arguments.split())]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert (result.returncode, "Traceback" in result.stderr) == (exit_status, False), result.stderr
    imported = set(json.loads(result.stdout.splitlines()[-1]))
    assert needed in imported
    assert not imported & (SERVER | unneeded), "import these inside the command that needs them"


@pytest.mark.parametrize("name", ["status", "logs"])
def test_command_in_a_project_imports_no_models(tmp_path: Path, name: str) -> None:
    (tmp_path / "lb.toml").write_text('[service.shop]\nfolder = "."\ncommand = "python app.py"\n')
    command = [sys.executable, "-c", PROGRAM, name, "--url", f"unix:{tmp_path}/absent"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)

    imported = set(json.loads(result.stdout.splitlines()[-1]))
    assert "loadbalancer.cli.project.origin" in imported, result.stderr
    assert not imported & {*SERVER, "pathspec", "pydantic"}
