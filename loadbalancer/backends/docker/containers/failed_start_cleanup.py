"""Removes the container or Swarm service that a failed replica start left behind.

A create call may succeed even though it was cancelled or its response was lost, and the ID of the new object
is then unknown. Each start therefore labels what it creates with a unique start ID. If the Docker Engine is
unreachable, the removal is retried.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker.client import CALL_TIMEOUT_SECONDS
from loadbalancer.errors import BackendError
from loadbalancer.util.tasks import BackgroundTasks, retry_attempts

LABEL_START_ID = "loadbalancer.start"
"""The label with the unique ID of the start attempt that created a container or Swarm service."""

log = structlog.get_logger(__name__)


class FailedStartCleanup:
    """Removes the Docker objects left by a fleet's failed replica starts, and retries failed removals in the
    background.

    Args:
        remove: Removes every object whose `LABEL_START_ID` has the given value. May raise `BackendError`.
    """

    def __init__(self, remove: Callable[[str], Coroutine[Any, Any, None]]) -> None:
        self._remove = remove
        self._removals = BackgroundTasks()
        self._closing = asyncio.Event()

    async def clean_up(self, create_task: "asyncio.Future[Any]", start_id: str, hostname: str) -> None:
        """Remove the Docker objects that a failed start created. Return after the first attempt; any retries
        continue in the background.

        Args:
            create_task: The create call, which may still be in flight.
            hostname: The replica's hostname, for log messages.
        """
        # After a cancelled start, nobody awaits the call, and asyncio would log its error as unhandled.
        create_task.add_done_callback(lambda task: task.cancelled() or task.exception())

        tried = asyncio.Event()

        async def remove() -> None:
            async for _ in retry_attempts(self._closing):
                try:
                    await asyncio.wait({create_task}, timeout=CALL_TIMEOUT_SECONDS)
                    await self._remove(start_id)
                    return
                except BackendError as error:
                    log.error(
                        "cannot clean up after failed start",
                        code=LogCode.FAILED_START_CLEANUP_FAILED,
                        replica=hostname,
                        reason=str(error),
                    )
                finally:
                    tried.set()

        self._removals.start(remove(), f"clean up after failed start of {hostname}")
        await tried.wait()

    async def close(self) -> None:
        """Wait for pending removals, allowing each at most one more attempt."""
        self._closing.set()
        await self._removals.join()
