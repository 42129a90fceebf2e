"""Holds resources from one request of a client to the next, and releases them if the client vanishes."""

import asyncio
from contextlib import AsyncExitStack

from loadbalancer.errors import LoadBalancerError
from loadbalancer.util.clock_and_random import new_token
from loadbalancer.util.tasks import BackgroundTasks

LEASE_SECONDS = 120.0
"""How long a client may make no progress. It may have to flush a large file to a slow disk."""


class Lease:
    """Closes `resources` at the call of `release`, or `LEASE_SECONDS` after the last call of `renew`."""

    def __init__(self, id: str = "") -> None:
        self.id = id or new_token(8)
        self.resources = AsyncExitStack()
        self.is_held = True
        self._timer: asyncio.TimerHandle | None = None
        self._tasks = BackgroundTasks(LoadBalancerError)

    def renew(self) -> None:
        self.stop_timer()
        if self.is_held:
            self._timer = asyncio.get_running_loop().call_later(LEASE_SECONDS, self._start_release)

    def stop_timer(self) -> None:
        """Keep the resources while the server itself is at work."""
        if self._timer is not None:
            self._timer.cancel()

    async def release(self) -> None:
        """Release the resources. That continues if the caller is cancelled, as by a client that leaves."""
        self._start_release()
        await self._tasks.join()

    def _start_release(self) -> None:
        self.stop_timer()
        if self.is_held:
            self.is_held = False
            self._tasks.start(self.resources.aclose(), "backup lease")
