"""Runs the examples of the README as a reader would type them."""

import os
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
BIN = Path(sys.executable).parent


def find_examples(language: str) -> list[str]:
    """Return the README's code blocks in a language."""
    readme = (ROOT / "README.md").read_text()
    return re.findall(rf"^```{language}\n(.*?)^```", readme, re.DOTALL | re.MULTILINE)


def find_commands(start: str) -> list[str]:
    """Return the lines, without comments, of the only shell example that begins with `start`."""
    (example,) = (example for example in find_examples("sh") if example.startswith(start))
    return [line.partition("  #")[0].strip() for line in example.splitlines()]


def run_in_shell(command: str, port: int, directory: Path = ROOT) -> str:
    """Run a command against the load balancer on `port` instead of 5000, and return its output."""
    environment = {**os.environ, "PATH": f"{BIN}:{os.environ['PATH']}", "LB_URL": f"http://127.0.0.1:{port}"}
    argv = ["sh", "-c", command.replace("localhost:5000", f"127.0.0.1:{port}")]
    result = subprocess.run(argv, cwd=directory, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def run_console_examples(port: int, requests: int) -> None:
    """Run every command that the README shows with its output against three sample replicas, and compare.

    The benchmark sends `requests` requests, all at once.
    """
    steps = re.findall(r"^\$ (.*)\n((?:[^$\n].*\n)+)", "\n".join(find_examples("console")), re.MULTILINE)
    assert len(steps) == 5
    for command, shown in steps:
        if command.startswith("make load"):
            _check_benchmark(command, port, requests)
        else:
            assert _mask_random_names(run_in_shell(command, port)) == _mask_random_names(shown)


def _mask_random_names(output: str) -> str:
    return re.sub(r"Server-\d{3}-\d{3}", "Server-XXX-YYY", output).strip()


def _check_benchmark(command: str, port: int, requests: int) -> None:
    command = command.replace('ARGS="', f'ARGS="http://127.0.0.1:{port}/home --requests {requests} ')
    # The tests' environment is in use, so make must not install into it.
    output = run_in_shell(f"{command} --old-file .venv/.installed", port)
    counts = dict(re.findall(r"^(Server-\d) +([\d,]+) ", output, re.MULTILINE))
    assert list(counts) == ["Server-1", "Server-2", "Server-3"]
    assert sum(int(count.replace(",", "")) for count in counts.values()) == requests
