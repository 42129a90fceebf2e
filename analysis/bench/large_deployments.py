"""Measures what a one-line edit costs the server if the folder is large, or if there are many replicas.

The figures are the CPU time of the load balancer's process. They include the cleanup that follows a
deployment in the background, and for a rollout they exclude what the idle process would have used in the same
time. The builds take turns.
"""

import ctypes
import random
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from analysis.bench.comparison import ComparisonError
from analysis.bench.deployments import PROCESS_KEYS, Project, list_builds, serve_project
from analysis.harness.load_balancer import LoadBalancer
from loadbalancer.util.libc import call_libc

FOLDER_FILES, SITE_FILES = 30_000, 20_000

FILES_PER_DIRECTORY, FILE_BYTES = 20, 4000

FOLDER_STEPS = ("the first `up`", "the first edit", "the second edit")
"""The first edit differs from all later ones, because no earlier version has stopped running yet."""

FEW_REPLICAS, MANY_REPLICAS = 10, 100

IDLE_SECONDS = 2.0
"""How long the CPU use of an idle load balancer is measured. That is a whole number of heartbeats."""

QUIET_SECONDS, QUIET_SHARE, MAX_QUIET_ROUNDS = 1.0, 0.02, 300
"""The cleanup has ended once the load balancer uses less than this share of a core for this long."""

CLEANUP_TIMEOUT_SECONDS = 300


@dataclass(frozen=True, slots=True)
class Cost:
    """What one deployment has cost: the server's CPU time, and the duration of the command."""

    cpu_seconds: float
    seconds: float

    def __str__(self) -> str:
        return f"{self.cpu_seconds:.2f} ({self.seconds:.1f})"


def measure_folder(log: Callable[[str], None], builds: Mapping[str, Path]) -> list[str]:
    """Deploy a program with many files, edit it, and return the costs as lines of Markdown."""
    subject = f"A one-line edit in a folder of {FOLDER_FILES:,} files, in which one process runs."
    return _measure_files(subject, f"replicas = 1\n{PROCESS_KEYS}", FOLDER_FILES, Project.edit, log, builds)


def measure_site(log: Callable[[str], None], builds: Mapping[str, Path]) -> list[str]:
    """Deploy many static files, edit one, and return the costs as lines of Markdown."""
    subject = f"An edit of one page in a site of {SITE_FILES:,} static files."
    keys = "folder = '.'\nstatic = ['files']"
    return _measure_files(
        subject, keys, SITE_FILES, lambda project: project.edit_page("files/index.html"), log, builds
    )


def measure_rollouts(runs: int, log: Callable[[str], None], builds: Mapping[str, Path]) -> list[str]:
    """Deploy `runs` edits to few and to many replicas, and return the costs as lines of Markdown."""
    caption = (
        "A rollout of a one-line edit to process replicas, one at a time. The server's CPU seconds beyond "
        f"those of an idle server, with the seconds of the command in parentheses: the median of {runs} runs."
    )
    costs: dict[str, list[Cost]] = {name: [] for name in list_builds(builds)}
    for replicas in (FEW_REPLICAS, MANY_REPLICAS):
        for name, cost in _measure_rollout(replicas, runs, log, builds).items():
            costs[name].append(cost)

    lines = [
        caption,
        "",
        f"| | {FEW_REPLICAS} replicas | {MANY_REPLICAS} replicas | ratio |",
        "|---|--:|--:|--:|",
    ]
    for name, (few, many) in costs.items():
        ratio = f"{many.cpu_seconds / few.cpu_seconds:.1f} ({many.seconds / few.seconds:.1f})"
        lines.append(f"| {name} | {few} | {many} | {ratio} |")
    return [*lines, ""]


def _measure_files(
    subject: str,
    keys: str,
    count: int,
    edit: Callable[[Project], None],
    log: Callable[[str], None],
    builds: Mapping[str, Path],
) -> list[str]:
    costs: dict[str, list[Cost]] = {name: [] for name in list_builds(builds)}
    with ExitStack() as stack:
        served = _serve_builds(stack, keys, builds)
        for project, _ in served.values():
            _write_files(project.folder / "files", count)

        for _ in FOLDER_STEPS:
            for name, (project, server) in served.items():
                edit(project)
                costs[name].append(_deploy(project, server, log))

    lines = [
        f"{subject} The server's CPU seconds, with the seconds of the command in parentheses, in one run.",
        "",
        f"| | {' | '.join(FOLDER_STEPS)} | second edit / first `up` |",
        "|---|" + "--:|" * (len(FOLDER_STEPS) + 1),
    ]
    for name, steps in costs.items():
        ratio = steps[-1].cpu_seconds / steps[0].cpu_seconds
        lines.append(f"| {name} | {' | '.join(map(str, steps))} | {ratio:.2f} |")
    return [*lines, ""]


def _measure_rollout(
    replicas: int, runs: int, log: Callable[[str], None], builds: Mapping[str, Path]
) -> dict[str, Cost]:
    costs: dict[str, list[Cost]] = {name: [] for name in list_builds(builds)}
    with ExitStack() as stack:
        served = _serve_builds(stack, f"replicas = {replicas}\n{PROCESS_KEYS}", builds)
        for project, _ in served.values():
            project.edit()
            project.deploy(log)

        for _ in range(runs):
            for name, (project, server) in served.items():
                project.edit()
                idle_share = _measure_share(server, IDLE_SECONDS)
                costs[name].append(_deploy(project, server, log, idle_share))
    return {name: _compute_median(measured) for name, measured in costs.items()}


def _serve_builds(
    stack: ExitStack, keys: str, builds: Mapping[str, Path]
) -> dict[str, tuple[Project, LoadBalancer]]:
    served = {}
    for name, build in list_builds(builds).items():
        project, server = stack.enter_context(serve_project("process", keys, build))
        server.wait_timeout = CLEANUP_TIMEOUT_SECONDS  # A shutdown waits for the cleanup.
        served[name] = project, server
    return served


def _write_files(directory: Path, count: int) -> None:
    """Write files that all differ, so that the server has to store each of them."""
    rng = random.Random(count)
    for number in range(count):
        file = directory / str(number // FILES_PER_DIRECTORY) / f"{number}.js"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(rng.randbytes(FILE_BYTES // 2).hex())


def _deploy(
    project: Project, server: LoadBalancer, log: Callable[[str], None], idle_share: float = 0.0
) -> Cost:
    """Deploy a project, and wait until the server has finished all the work that this has caused.

    Args:
        idle_share: The share of a core that the server uses while it is idle.
    """
    started_at = time.monotonic()
    cpu_at_start = _read_cpu_seconds(server)
    seconds = project.deploy(log)

    for _ in range(MAX_QUIET_ROUNDS):
        cpu_seconds = _read_cpu_seconds(server) - cpu_at_start
        idle_seconds = idle_share * (time.monotonic() - started_at)
        if _measure_share(server, QUIET_SECONDS) < 2 * idle_share + QUIET_SHARE:
            return Cost(cpu_seconds - idle_seconds, seconds)
    raise ComparisonError("the load balancer is still busy minutes after a deployment")


def _measure_share(server: LoadBalancer, seconds: float) -> float:
    """Return the share of a core that the load balancer uses during the next `seconds`."""
    before = _read_cpu_seconds(server)
    time.sleep(seconds)
    return (_read_cpu_seconds(server) - before) / seconds


def _read_cpu_seconds(server: LoadBalancer) -> float:
    """Return the CPU time of the load balancer's process, including that of threads that have ended."""
    clock = ctypes.c_int()
    if call_libc("clock_getcpuclockid", server.process.pid, ctypes.byref(clock)):
        raise ComparisonError("the load balancer has exited during the benchmark")
    return time.clock_gettime(clock.value)


def _compute_median(costs: Sequence[Cost]) -> Cost:
    return Cost(median(cost.cpu_seconds for cost in costs), median(cost.seconds for cost in costs))
