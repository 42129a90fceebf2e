"""Remembers for a short time what `docker diff` has listed for each container.

The engine compares every file of the container with the image, which takes about a second for a Python
application. `up` therefore has the changes listed while the client builds its image, and asks again when the
build has ended. Measuring the writable layer is quick, and shows whether the first list is still complete.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

from loadbalancer.backends.docker.volumes.writable_layer import ChangeKind

MAX_AGE_SECONDS = 30.0
"""A layer also keeps its size if one file is deleted and another is written, so a list must not get old."""

Changes = Mapping[str, ChangeKind]


@dataclass
class _Entry:
    """The changes of a writable layer that had `size` bytes before they were listed."""

    size: int
    expires_at: float
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    changes: Changes | None = None


class LayerChangeCache:
    """The recent lists of changes of one backend's containers."""

    def __init__(self) -> None:
        self._entries: dict[str, _Entry] = {}

    async def get(self, container_id: str, size: int, fetch: Callable[[], Awaitable[Changes]]) -> Changes:
        """Return the changes of a container whose writable layer now has `size` bytes.

        Args:
            fetch: Has the engine list them. If an earlier call is still waiting for that, this one waits too.
        """
        now = asyncio.get_running_loop().time()
        self._entries = {key: entry for key, entry in self._entries.items() if entry.expires_at > now}

        entry = self._entries.get(container_id)
        if entry is None or entry.size != size:
            entry = self._entries[container_id] = _Entry(size, now + MAX_AGE_SECONDS)

        async with entry.lock:
            if entry.changes is None:
                entry.changes = await fetch()
            return entry.changes
