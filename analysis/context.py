"""The context of an experiment: its options, progress bars and result file."""

import json
import os
import platform
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskID, TextColumn, TimeElapsedColumn

from analysis import CHECKOUT
from loadbalancer.net.speedups import SPEEDUPS

Backend = Literal["process", "docker"]

RESULTS_FOLDER = Path("analysis/results")

PACKAGES = ("loadbalancer", "uvloop", "httptools", "quart", "hypercorn", "aiohttp", "matplotlib")
"""Packages whose versions are stored with every result, if they are installed."""


def describe_commit() -> str | None:
    """Return the checkout's commit, with `-dirty` if the code has changed since. Return None outside Git."""

    def git(*arguments: str) -> str:
        command = ["git", "--git-dir", str(CHECKOUT / ".git"), *arguments]
        return subprocess.run(
            command, cwd=CHECKOUT, capture_output=True, text=True, check=True
        ).stdout.strip()

    try:
        changes = git(
            "status", "--porcelain", "--", "loadbalancer", "server", "analysis", ":!analysis/results"
        )
        return git("rev-parse", "--short=8", "HEAD") + ("-dirty" if changes else "")
    except (OSError, subprocess.CalledProcessError):
        return None


def _get_processor_name() -> str:
    with suppress(OSError):
        if match := re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE):
            return match[1]
    return platform.processor()


def describe_machine() -> dict[str, Any]:
    """Return the hardware and the software versions, to store with a result."""
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return {
        "processor": _get_processor_name(),
        "cores": len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count(),
        "memory_gib": round(memory / (1 << 30), 1),
        "system": f"{platform.system()} {platform.machine()}",
        "python": platform.python_version(),
        "build": "compiled" if SPEEDUPS else "pure Python",
        "versions": {name: version(name) for name in PACKAGES if find_spec(name)},
    }


class ProgressBar:
    """A terminal progress bar for one phase of an experiment."""

    def __init__(self, progress: Progress, task: TaskID) -> None:
        self._progress = progress
        self._task = task

    def set_progress(self, done: int) -> None:
        self._progress.update(self._task, completed=done)


@dataclass
class ExperimentContext:
    """Holds an experiment's options, shows its progress and saves its result.

    Args:
        folder: The results directory.
        requests: The number of requests per run.
        quick: Whether to run only the smallest cases, as a smoke test.
        show: Whether to show progress on the terminal.
        command: The command line to store with the result. If empty, that of this process is used.
        ring: A `--ring` value to measure, or None for the experiment's default rings.
        warnings: Anything that disturbed the measurement. Warnings are saved with the result.
        policy: A `--policy` value that A-1 measures beside the built-in ones, or None.
    """

    folder: Path
    backend: Backend = "process"
    requests: int = 10_000
    seed: int = 1
    quick: bool = False
    show: bool = True
    command: str = ""
    ring: str | None = None
    warnings: list[str] = field(default_factory=list)
    _console: Console = field(default_factory=lambda: Console(stderr=True))
    policy: str | None = None

    @property
    def sizes(self) -> range:
        """The replica counts to measure: 2 to 6 as in the coursework, or 2 and 3 with `quick`."""
        return range(2, 4 if self.quick else 7)

    @contextmanager
    def progress_bar(self, description: str, total: int) -> Iterator[ProgressBar]:
        """Show a progress bar for a step of `total` units, such as requests, during a `with` block."""
        columns = (
            TextColumn("{task.description:<44}"),
            BarColumn(),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
        )
        with Progress(*columns, console=self._console, disable=not self.show) as progress:
            task = progress.add_task(description, total=total)
            yield ProgressBar(progress, task)
            progress.update(task, completed=total)

    def save(self, name: str, result: Mapping[str, Any]) -> dict[str, Any]:
        """Write a result to `NAME.json` with the command, seed, commit and machine. Return the saved data."""
        saved = {
            "experiment": name,
            "command": self.command or " ".join(sys.argv),
            "backend": self.backend,
            "seed": self.seed,
            "commit": describe_commit(),
            "machine": describe_machine(),
            "load_average": os.getloadavg()[0],
            "warnings": self.warnings,
            "result": dict(result),
        }
        self.warnings = []
        self.folder.mkdir(parents=True, exist_ok=True)
        (self.folder / f"{name}.json").write_text(json.dumps(saved, indent=1) + "\n")
        return saved
