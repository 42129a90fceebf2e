"""The `grade` command, which checks student submissions and prints one table.

The trials limit a submission's work in events (see `work_limit`). Each file also gets its own process with
time and memory limits, for work that cannot be counted. These guard against mistakes and are not a sandbox: a
submission has all the permissions of the current user.
"""

import csv
import json
import os
import signal
import subprocess
import sys
import tempfile
import textwrap
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, NoReturn

import click

import analysis
from analysis.simulation import algorithm as algorithms
from analysis.simulation import blocking_sleep, exercises, replay, run, trials
from analysis.simulation.click_helpers import option
from analysis.simulation.watchdog import (
    STALL_TIMEOUT_SECONDS,
    CpuTimeoutError,
    describe_timeout,
    limit_cpu_time,
)

IDLE_TIMEOUT_SECONDS, IDLE_CHECKS = 10, 10
"""A submission counts as hung if it stays idle at one instruction for `IDLE_TIMEOUT_SECONDS`.

Its position is sampled `IDLE_CHECKS` times during that period.
"""
MAX_WALL_TO_CPU_RATIO = 30
"""Wall-clock limit as a multiple of the CPU limit.

It is generous so that machine load does not affect grades.
"""
DEFAULT_CPU_SECONDS = 3600
"""Default CPU time limit of a file. It is far above what a solution needs on a slow machine."""
MAX_BLOCKING_SECONDS = 30
"""CPU time after which Linux ends a submission that blocks all threads, as `sum(itertools.count())` does."""
MAX_FILE_BYTES = 200 * 2**20
"""Maximum size of a file that a submission writes."""


class GradeRow(NamedTuple):
    """One row of the grade table, with the result for one submitted file."""

    file: str
    grade: str
    exercise: str = ""
    reason: str = ""
    operations: str = ""
    replay: str = ""


@click.command("grade")
@click.argument("folder", type=click.Path(exists=True, file_okay=False, path_type=Path))
@option(
    "--exercise",
    click.Choice(list(exercises.load_exercises())),
    None,
    "The exercise. By default, inferred from each file's base class (atomic for a Register).",
)
@click.option("--csv", "table", type=click.Path(dir_okay=False), help="Write the table to this file too.")
@option(
    "--replays",
    click.Path(file_okay=False, path_type=Path),
    None,
    "Directory for the replays of failing runs. Defaults to FOLDER/replays.",
)
@option(
    "--seconds",
    click.IntRange(1, 86_400),
    DEFAULT_CPU_SECONDS,
    "CPU time limit for each file. A low limit makes grades depend on the machine.",
)
@option("--memory", click.IntRange(256, 2**20), 1024, "Memory limit for each file in MiB, on Linux.")
def grade(
    folder: Path, exercise: str | None, table: str | None, replays: Path | None, seconds: int, memory: int
) -> None:
    """Grade every Python file under FOLDER, and print one line for each: right, wrong or fails."""
    paths = (path.relative_to(folder) for path in folder.rglob("*.[pP][yY]") if path.is_file())
    names = sorted(str(path) for path in paths if not any(part.startswith(".") for part in path.parts))
    if not names:
        raise click.UsageError(f"{folder} has no file that ends with .py")
    pages = replays or folder / "replays"

    def grade_one(name: str) -> GradeRow:
        page = (pages / name).with_suffix(".html")
        page.parent.mkdir(parents=True, exist_ok=True)
        page.unlink(missing_ok=True)
        row = _grade_in_subprocess(folder / name, page, exercise or "", seconds, memory)
        return GradeRow(
            *map(_sanitize_cell, row._replace(file=name, replay=str(page) if page.exists() else ""))
        )

    grades: Counter[str] = Counter()
    pool = ThreadPoolExecutor(os.cpu_count())
    try:
        with open(table or os.devnull, "w", newline="", encoding="utf-8") as file:
            writer = csv.writer(file)
            writer.writerow(GradeRow._fields)
            for row in pool.map(grade_one, names):
                grades[row.grade] += 1
                details = " | ".join(filter(None, row[2:]))
                click.echo(f"{row.file:<{max(map(len, names))}}  {row.grade}  {details}")
                # Spreadsheets would evaluate cells with these prefixes as formulas.
                writer.writerow(f"'{cell}" if cell.startswith(tuple("=+-@")) else cell for cell in row)
    except OSError as error:
        raise click.UsageError(f"{error.filename}: {error.strerror}") from None
    finally:
        pool.shutdown(cancel_futures=True)
    click.echo(", ".join(f"{name}: {count}" for name, count in grades.most_common()), err=True)


def _sanitize_cell(text: str) -> str:
    return "".join(char if char.isprintable() else " " for char in text[:1000])


def _grade_in_subprocess(path: Path, page: Path, exercise: str, seconds: int, memory: int) -> GradeRow:
    """Grade a file in a subprocess whose working directory is empty."""
    packages = [str(Path(analysis.__file__).parents[1]), *filter(None, [os.environ.get("PYTHONPATH")])]
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        result = Path(folder, "row.json")
        args = map(str, (path.absolute(), page.absolute(), exercise, seconds, memory, result))
        try:
            process = subprocess.run(
                [sys.executable, "-m", __name__, *args],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd=folder,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(packages), "PYTHONHASHSEED": "0"},
                timeout=MAX_WALL_TO_CPU_RATIO * (seconds + IDLE_TIMEOUT_SECONDS),
            )
        except subprocess.TimeoutExpired:
            return GradeRow("", "fails", exercise, "no verdict: it hangs, or the machine is very busy")
        try:
            return GradeRow(*json.loads(result.read_bytes()))
        except (FileNotFoundError, ValueError):
            if sys.platform == "linux" and process.returncode == -signal.SIGXCPU:
                return GradeRow("", "fails", exercise, "a call of a built-in function does not return")
            return GradeRow("", "fails", exercise, f"it exits Python with status {process.returncode}")


def _grade_file(path: str, page: Path, exercise: str) -> GradeRow:
    """Grade a file in this process, and write a replay of the failing run, if any."""
    with limit_cpu_time(STALL_TIMEOUT_SECONDS):
        algorithm = algorithms.load_algorithm(path)
    if not exercise:
        matching = [
            name
            for name, candidate in exercises.load_exercises().items()
            if candidate.accepts(algorithm) and candidate.budget is None
        ]
        if not matching:
            return GradeRow("", "fails", "", "its node class matches no exercise")
        exercise = matching[-1]
    findings = list(trials.iter_trial_results(trials.exercise_trials(exercise, path), processes=1))
    last = findings[-1]
    row = GradeRow("", last.grade.name.lower(), exercise, trials.summarize_results(findings))
    if last.run is None:
        return row
    outcome = run.simulate(last.run)
    with suppress(replay.ReplayError):  # A run that is too long to replay still gets its grade.
        replay.write(outcome.trace, page)
    if last.grade is trials.TrialGrade.FAILS:
        return row
    operations = "; ".join(str(outcome.history[number]) for number in outcome.verdict.operations)
    return row._replace(operations=textwrap.shorten(operations, run.MAX_REASON_CHARS))


def _main(path: str, page: str, exercise: str, seconds: str, memory: str, result: str) -> None:
    if sys.platform == "linux":
        import resource

        for kind, limit in (
            (resource.RLIMIT_AS, int(memory) * 2**20),
            (resource.RLIMIT_FSIZE, MAX_FILE_BYTES),
            (resource.RLIMIT_CORE, 0),
        ):
            with suppress(ValueError):  # The existing limit is already lower.
                resource.setrlimit(kind, (limit, limit))
    _postpone_cpu_limit(int(seconds))

    def finish(row: GradeRow) -> NoReturn:
        row = row._replace(reason=row.reason.replace(path, Path(path).name))
        Path(result).write_text(json.dumps(row), encoding="utf-8")
        os._exit(0)  # Threads started by the submission must not keep the process alive.

    threading.Thread(
        target=lambda: finish(GradeRow("", "fails", exercise, _wait_for_timeout(int(seconds)))), daemon=True
    ).start()
    try:
        finish(_grade_file(path, Path(page), exercise))
    except CpuTimeoutError as error:
        finish(GradeRow("", "fails", exercise, describe_timeout(error, path)))
    except Exception as error:
        finish(GradeRow("", "fails", exercise, str(error) or type(error).__name__))


def _postpone_cpu_limit(seconds: int) -> None:
    """Make Linux end this process unless this function is called again within `MAX_BLOCKING_SECONDS`.

    Args:
        seconds: The file's CPU time limit. A blocked process ends soon after that too.
    """
    if sys.platform == "linux":
        import resource

        limit = min(int(time.process_time()) + MAX_BLOCKING_SECONDS, seconds + 2 * IDLE_TIMEOUT_SECONDS)
        _, hard_limit = resource.getrlimit(resource.RLIMIT_CPU)
        with suppress(ValueError):  # The hard limit is lower.
            resource.setrlimit(resource.RLIMIT_CPU, (limit, hard_limit))


def _wait_for_timeout(seconds: int) -> str:
    """Block until this process exhausts its CPU time or hangs, and return the reason."""
    deadline = time.process_time() + seconds
    while (before := time.process_time()) < deadline:
        positions, idle = set(), min(IDLE_TIMEOUT_SECONDS, seconds)
        for _ in range(IDLE_CHECKS):
            time.sleep(idle / IDLE_CHECKS)
            _postpone_cpu_limit(seconds)
            frame = sys._current_frames()[threading.main_thread().ident or 0]
            if frame.f_code.co_filename == blocking_sleep.__file__:
                frame = frame.f_back or frame  # The student needs the line that has called `time.sleep`.
            positions.add((frame.f_code, frame.f_lasti))
        if len(positions) == 1 and time.process_time() < before + idle / MAX_WALL_TO_CPU_RATIO:
            return f"it hangs in {frame.f_code.co_filename}, line {frame.f_lineno}"
    return f"no verdict after {seconds} s of CPU time (--seconds)"


if __name__ == "__main__":
    _main(*sys.argv[1:])
