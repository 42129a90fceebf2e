"""Runs the examples of the README as a reader would type them."""

import os
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
BIN = Path(sys.executable).parent

NO_INSTALLATION = "--old-file .venv/.installed --old-file .venv/.installed-server"
"""Options that keep make from installing into the environment that the tests are using."""

BENCHMARK_COMMAND = "docker compose run --rm load"


def find_examples(language: str, page: str = "README.md") -> list[str]:
    """Return a page's code blocks in a language."""
    return re.findall(rf"^```{language}\n(.*?)^```", (ROOT / page).read_text(), re.DOTALL | re.MULTILINE)


def split_steps(example: str) -> list[tuple[str, str]]:
    """Return each command of a console example with its output."""
    return re.findall(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", example, re.MULTILINE)


def make_environment(**variables: str) -> dict[str, str]:
    """Return the environment of a reader's shell, without the settings of the make that runs the tests."""
    inherited = {
        name: value for name, value in os.environ.items() if name not in ("ARGS", "MAKEFLAGS", "MAKELEVEL")
    }
    return {**inherited, "PATH": f"{BIN}:{os.environ['PATH']}", **variables}


def find_commands(start: str, page: str = "README.md") -> list[str]:
    """Return the lines, without comments, of the only shell example that begins with `start`."""
    (example,) = (example for example in find_examples("sh", page) if example.startswith(start))
    return [line.partition("  #")[0].strip() for line in example.splitlines()]


def run_in_shell(command: str, port: int, directory: Path = ROOT) -> str:
    """Run a command against the load balancer on `port` instead of 5000, and return its output."""
    environment = make_environment(LB_URL=f"http://127.0.0.1:{port}")
    argv = ["sh", "-c", re.sub(r"(localhost|127\.0\.0\.1):5000\b", f"127.0.0.1:{port}", command)]
    result = subprocess.run(argv, cwd=directory, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def find_console_steps() -> dict[str, list[tuple[str, str]]]:
    """Return the commands that the README shows with their output, in order, by the program that they run."""
    steps: dict[str, list[tuple[str, str]]] = {"curl": [], "docker": [], "benchmark": []}
    for command, shown in split_steps("".join(find_examples("console"))):
        if command.startswith(BENCHMARK_COMMAND):
            steps["benchmark"].append((command, shown))
        else:
            steps["curl" if "curl " in command else command.split()[0]].append((command, shown))
    return steps


def run_console_examples(program: str, port: int) -> None:
    """Run the README's commands of one program against three sample replicas, and compare their output."""
    steps = find_console_steps()[program]
    assert steps
    for command, shown in steps:
        assert _mask_random_names(run_in_shell(command, port)) == _mask_random_names(shown)


def find_benchmark_options() -> str:
    """Return the options of the README's benchmark.

    Its 10,000 concurrent requests time out on a busy machine, so a test that sends them must be `exclusive`.
    """
    ((command, _),) = find_console_steps()["benchmark"]
    return command.removeprefix(BENCHMARK_COMMAND).strip()


def _mask_random_names(output: str) -> str:
    return re.sub(r"Server-\d{3}-\d{3}", "Server-XXX-YYY", output).strip()


def run_make_load(port: int, options: str = "") -> str:
    """Run `make load` against the load balancer on `port`, and return its output."""
    return run_in_shell(f'make load ARGS="http://localhost:5000/home {options}" {NO_INSTALLATION}', port)


def check_benchmark(output: str) -> None:
    """Check that three replicas have served all 10,000 requests of the benchmark."""
    counts = dict(re.findall(r"^(Server-\d) +([\d,]+) ", output, re.MULTILINE))
    assert list(counts) == ["Server-1", "Server-2", "Server-3"]
    assert sum(int(count.replace(",", "")) for count in counts.values()) == 10_000
