"""Helpers that wait for the first of several events without leaking tasks."""

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

from loadbalancer.util.tasks import discard_tasks, get_task_result, start_task

T = TypeVar("T")


class WakeupEvent:
    """A repeatable notification: tasks wait on `future`, and each `interrupt` call wakes them so that they
    can check their condition again.
    """

    def __init__(self) -> None:
        self.future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Resolves at the next call of `interrupt`."""

    def interrupt(self) -> None:
        """Resolve `future` to wake the tasks that wait on it, and replace it with a new future."""
        future, self.future = self.future, asyncio.get_running_loop().create_future()
        future.set_result(None)


async def wait_shielded(task: "asyncio.Future[T]") -> T:
    """Wait for a task and return its result. If the caller is cancelled, the task keeps running.

    If the task then fails, its owner handles the error. On Python 3.14, `asyncio.shield` would log it too.
    """
    await asyncio.wait({task})
    return get_task_result(task)


async def wait_for_first(
    *signals: "asyncio.Future[Any]",
    work: Coroutine[Any, Any, object] | None = None,
    timeout: float | None = None,
) -> bool:
    """Wait until one of the `signals` futures resolves, the `work` coroutine finishes or the timeout expires.

    Args:
        signals: Futures to wait for. This function never cancels them.
        work: A coroutine to run, which is cancelled if a future resolves or the timeout expires first.
        timeout: Seconds to wait, or None to wait indefinitely.

    Returns:
        Whether `work` finished.
    """
    if work is None:
        await asyncio.wait(signals, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        return False
    task = start_task(work)
    try:
        await asyncio.wait({*signals, task}, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            get_task_result(task)
            return True
        return False
    finally:
        await discard_tasks(task)
