"""Freezes the process trees of replicas and jobs, through a `freeze_guard`."""

import asyncio
import signal
import sys
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.process import freeze_guard
from loadbalancer.errors import BackendError
from loadbalancer.util.tasks import start_task
from loadbalancer.util.waiting import wait_shielded


@asynccontextmanager
async def freeze_processes(leaders: Collection[int], seconds: float) -> AsyncIterator[None]:
    """Stop the trees of some session leaders for the duration of the block, but for at most `seconds`.

    Raises:
        BackendError: The processes could not be stopped, or were continued before the end of the block.
    """
    arguments = [freeze_guard.__file__, str(seconds), *map(str, leaders)]
    try:
        guard = await asyncio.create_subprocess_exec(
            sys.executable,
            "-IS",
            *arguments,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            start_new_session=True,
        )
    except OSError as error:
        raise BackendError(
            f"cannot run {sys.executable} to freeze the processes: {error.strerror}",
            code=ErrorCode.FREEZE_FAILED,
        ) from None

    assert guard.stdin and guard.stdout  # noqa: S101, PT018
    try:
        if not await guard.stdout.readline():
            raise _make_guard_error()
        yield
    finally:
        guard.stdin.close()
        await wait_shielded(start_task(_wait_for_thaw(guard, leaders)))

    # A guard that was killed has continued nothing, so the freeze has lasted.
    if guard.returncode not in (0, -signal.SIGKILL):
        raise _make_guard_error()


async def thaw_processes(leaders: Collection[int]) -> None:
    """Continue the trees that a killed guard has left stopped."""
    if leaders:
        await asyncio.to_thread(freeze_guard.continue_trees, leaders)


async def _wait_for_thaw(guard: asyncio.subprocess.Process, leaders: Collection[int]) -> None:
    if await guard.wait() not in (0, freeze_guard.THAWED_EARLY):
        await thaw_processes(leaders)


def _make_guard_error() -> BackendError:
    return BackendError(
        "the program that freezes the processes has ended unexpectedly; try again",
        code=ErrorCode.FREEZE_FAILED,
    )
