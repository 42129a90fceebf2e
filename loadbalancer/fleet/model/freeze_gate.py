"""Keeps the starts and stops of a pool's instances apart from its freezes. See `fleet.freeze`."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager


class FreezeGate:
    """Admits either any number of starts and stops, or one freeze.

    An instance that started during a freeze would write to the data that is being copied. One that was
    stopped could not handle its signal, and would be killed at the end of its stop timeout.
    """

    def __init__(self) -> None:
        self._changes: set[object] = set()
        self._is_open = asyncio.Event()
        self._is_open.set()

    @property
    def is_idle(self) -> bool:
        """Whether a freeze may begin."""
        return self._is_open.is_set() and not self._changes

    @asynccontextmanager
    async def admit_change(self, seconds: float | None = None) -> AsyncIterator[None]:
        """Wait for the end of a freeze, and admit no other while the block starts or stops an instance.

        Args:
            seconds: The time after which a freeze may begin although the block has not ended.
        """
        while not self._is_open.is_set():
            await self._is_open.wait()

        change = object()
        self._changes.add(change)
        if seconds is not None:
            asyncio.get_running_loop().call_later(seconds, self._changes.discard, change)
        try:
            yield
        finally:
            self._changes.discard(change)

    @contextmanager
    def close(self) -> Iterator[None]:
        """Make starts and stops wait until the end of the block. The gate must be idle."""
        self._is_open.clear()
        try:
            yield
        finally:
            self._is_open.set()
