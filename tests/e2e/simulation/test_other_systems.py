"""The simulator on other platforms: without POSIX-only features, and with click as its only dependency."""

import importlib.metadata
import re
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[3]

WINDOWS = """
import os, runpy, signal, sys
import asyncio  # It calls os.sysconf only where sockets have sendmsg, which those of Windows lack.

for name in ("setitimer", "getitimer", "SIGVTALRM", "SIGPROF", "SIGALRM", "SIGKILL", "SIGHUP", "ITIMER_REAL"):
    delattr(signal, name)
for name in ("fork", "forkpty", "killpg", "setsid", "sysconf", "sched_getaffinity", "getuid"):
    delattr(os, name)


class Missing:
    def find_spec(self, name, path, target=None):
        if name in ("resource", "fcntl", "pwd", "grp", "termios"):
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        if name.partition(".")[0] not in (*sys.stdlib_module_names, *PACKAGES, "analysis", "server"):
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)


sys.meta_path.insert(0, Missing())
from analysis.simulation import shrink, watchdog
watchdog.STALL_TIMEOUT_SECONDS, shrink.FINAL_PASS_SEEDS = 0.5, 30  # less patience, and less of a search
sys.argv = ["analysis", *sys.argv[1:]]
runpy.run_module("analysis", run_name="__main__", alter_sys=True)
"""


def simulator_packages() -> list[str]:
    """The packages of the extra `simulator`."""
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    return [re.split(r"\W", requirement)[0] for requirement in extras["simulator"]]


def simulate(*options: str) -> subprocess.CompletedProcess[str]:
    program = WINDOWS.replace("PACKAGES", repr(simulator_packages()))
    argv = [sys.executable, "-c", program, "simulate", *options]
    return subprocess.run(argv, cwd=ROOT, capture_output=True, text=True)


def test_finds_and_shrinks_violation() -> None:
    done = simulate("write_all", "--clients", "2", "--steps", "400", "--nodes", "2")
    assert done.returncode == 1, done.stderr
    assert done.stdout.count("not linearizable") == 2
    assert " -m analysis simulate write_all" in done.stdout


def test_stops_infinite_loop(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(
        "from analysis.simulation import Register\n"
        "class Mine(Register):\n"
        "    def read(self):\n"
        "        while True: pass\n"
    )
    done = simulate(str(tmp_path / "mine.py"))
    assert "mine.py, line 4:" in done.stderr


def test_simulator_extra_has_no_transitive_dependencies() -> None:
    for name in simulator_packages():
        needed = importlib.metadata.requires(name) or []
        assert [
            requirement
            for requirement in needed
            if "extra ==" not in requirement and "colorama" not in requirement
        ] == []
