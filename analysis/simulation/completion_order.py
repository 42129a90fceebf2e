"""Makes `asyncio.as_completed` deterministic in a simulation.

asyncio puts the awaitables into a set, so their memory addresses decide the order in which coroutines start,
and in which finished futures are reported. The replacement uses the order of its argument.
"""

import asyncio
from collections.abc import Awaitable, Coroutine, Iterable
from typing import Any, Self

from analysis.simulation.loop import VirtualTimeLoop


def install_ordered_as_completed() -> None:
    """Replace `asyncio.as_completed`. On any loop but the simulator's, it still calls the original."""
    asyncio.as_completed = _as_completed


def _as_completed(fs: Iterable[Any], *, timeout: float | None = None) -> Any:
    is_simulated = isinstance(asyncio._get_running_loop(), VirtualTimeLoop)
    if not is_simulated or isinstance(fs, Awaitable):  # asyncio explains that it needs an iterable.
        return asyncio.tasks.as_completed(fs, timeout=timeout)
    return _Completions(fs, timeout)


class _Completions:
    """The result of `as_completed`. It supports `async for` as Python 3.13 does, on every version."""

    def __init__(self, awaitables: Iterable[Awaitable[Any]], timeout: float | None) -> None:
        self._pending: list[asyncio.Future[Any]] = [
            asyncio.ensure_future(awaitable) for awaitable in dict.fromkeys(awaitables)
        ]
        self._remaining = len(self._pending)
        self._finished: asyncio.Queue[asyncio.Future[Any] | None] = asyncio.Queue()
        """The finished futures, followed by None for each one that has missed the timeout."""
        self._timer: asyncio.TimerHandle | None = None
        for future in self._pending:
            future.add_done_callback(self._on_done)
        if self._pending and timeout is not None:
            self._timer = asyncio.get_running_loop().call_later(timeout, self._on_timeout)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Coroutine[Any, Any, Any]:
        if not self._remaining:
            raise StopIteration
        self._remaining -= 1
        return self._wait_for_result()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> asyncio.Future[Any]:
        if not self._remaining:
            raise StopAsyncIteration
        self._remaining -= 1
        return await self._wait_for_future()

    async def _wait_for_result(self) -> Any:
        return (await self._wait_for_future()).result()

    async def _wait_for_future(self) -> asyncio.Future[Any]:
        if (future := await self._finished.get()) is None:
            raise TimeoutError
        return future

    def _on_done(self, future: asyncio.Future[Any]) -> None:
        if not self._pending:  # The timeout has passed.
            return
        self._pending.remove(future)
        self._finished.put_nowait(future)
        if not self._pending and self._timer is not None:
            self._timer.cancel()

    def _on_timeout(self) -> None:
        for _ in self._pending:
            self._finished.put_nowait(None)
        self._pending.clear()
