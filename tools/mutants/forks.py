"""Runs each job in its own fork of this process, so that no job pays for imports or disturbs another."""

import multiprocessing
import os
import tempfile
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from typing import TypeVar

Job = TypeVar("Job")
Result = TypeVar("Result")


def run_in_forks(
    function: Callable[[Job], Result], jobs: Iterable[Job], processes: int
) -> Iterator[tuple[Job, Result | None]]:
    """Yield each job with its result as soon as it ends. The result is `None` if the process has died."""
    context = multiprocessing.get_context("fork")
    waiting = deque(jobs)
    running: dict[Connection, tuple[Job, BaseProcess]] = {}

    while waiting or running:
        while waiting and len(running) < processes:
            job = waiting.popleft()
            reader, writer = context.Pipe(duplex=False)
            fork = context.Process(target=_run_job, args=(function, job, writer))
            fork.start()
            writer.close()
            running[reader] = (job, fork)

        ready = wait(running)
        for reader in [reader for reader in running if reader in ready]:
            job, process = running.pop(reader)
            with reader:
                try:
                    result = reader.recv()
                except EOFError:
                    result = None

            # A thread that a failed test has left behind would keep the process from exiting.
            process.kill()
            process.join()
            yield job, result


def _run_job(function: Callable[[Job], Result], job: Job, writer: Connection) -> None:
    with open(os.devnull, "wb") as nowhere:
        os.dup2(nowhere.fileno(), 1)
        os.dup2(nowhere.fileno(), 2)

    # pytest would keep the temporary folders of thousands of runs.
    with tempfile.TemporaryDirectory(prefix="m", ignore_cleanup_errors=True) as folder:
        os.environ["PYTEST_DEBUG_TEMPROOT"] = folder
        result = function(job)

    writer.send(result)
