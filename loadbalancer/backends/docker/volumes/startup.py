"""Records when a container first became ready, which tells its data from what its entry point has generated.

Labels cannot change after a container's creation. The record is therefore the modification time of an empty
file in the container, which survives whatever the container's other files survive.
"""

import asyncio
import math
from contextlib import suppress
from weakref import WeakValueDictionary

from aiodocker import Docker

from loadbalancer.artifacts.folders.file_kinds import FILE_TIME_LAG_SECONDS
from loadbalancer.backends.docker.client import engine_call
from loadbalancer.backends.docker.volumes.writable_layer import READY_MARKER, write_marker
from loadbalancer.backends.docker.volumes.written_files import inspect_container
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.container_data import ContainerData, ContainerRules
from loadbalancer.util.clock_and_random import wall_time
from loadbalancer.util.tasks import BackgroundTasks

RESTART_DELAY_SECONDS = 5.0
"""How long a stopped container waits to be inspected. After that, what it generates again counts as data."""


class StartupTracker:
    """Knows which containers have yet to become ready, and marks them when they do.

    An adopted container without a marker never gets one, because it may have served for months.
    """

    def __init__(self) -> None:
        self._ready_times: dict[str, float] = {}
        """The Unix times that no marker has yet, by container ID. That of a starting one is infinite."""
        self._with_data: set[str] = set()
        self._last_inspections: dict[str, asyncio.Task[ContainerData]] = {}
        """The inspection of each container that is starting again, until it is ready."""
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """Keep the inspections of each container apart. See `writable_layer.list_changes`."""
        self._inspection_tasks = BackgroundTasks()
        self._marker_tasks = BackgroundTasks()

    async def close(self) -> None:
        await self._inspection_tasks.cancel()
        await self._marker_tasks.join()

    def begin(self, container_id: str) -> None:
        """Record that a new container is starting."""
        self._ready_times[container_id] = math.inf

    async def begin_again(self, docker: Docker, container_id: str) -> None:
        """Treat a stopped container as new if it has no data, since its entry point is about to run again."""
        if container_id in self._with_data or self._ready_times.get(container_id) == math.inf:
            return

        # A file that is disposable today must not pass for a generated one once that key has been edited.
        inspection = self.inspect(docker, container_id, container_id[:12], ContainerRules())
        self._last_inspections[container_id] = self._inspection_tasks.start(inspection, "restart inspection")
        if await self.was_empty(container_id, RESTART_DELAY_SECONDS):
            self.begin(container_id)

    async def was_empty(self, container_id: str, timeout: float | None = None) -> bool:
        """Return whether `begin_again` has found no data in a container that has not been ready since."""
        if (inspection := self._last_inspections.get(container_id)) is None:
            return False
        await asyncio.wait({inspection}, timeout=timeout)
        return inspection.done() and not (inspection.cancelled() or inspection.result().has_data)

    def record_ready(self, docker: Docker, container_id: str) -> None:
        self._last_inspections.pop(container_id, None)
        if self._ready_times.get(container_id) == math.inf:
            ready_at = self._ready_times[container_id] = wall_time() - FILE_TIME_LAG_SECONDS
            self._marker_tasks.start(self._write_marker(docker, container_id, ready_at), "ready marker")

    def forget(self, container_id: str) -> None:
        self._ready_times.pop(container_id, None)
        self._with_data.discard(container_id)
        self._last_inspections.pop(container_id, None)

    async def inspect(
        self,
        docker: Docker,
        container_id: str,
        name: str,
        rules: ContainerRules,
        *,
        uses_own_name: bool = False,
    ) -> ContainerData:
        """Like `inspect_container`, but it also knows the times that no marker has."""
        ready_at = self._ready_times.get(container_id)
        async with self._locks.setdefault(container_id, asyncio.Lock()):
            data = await inspect_container(
                docker, container_id, name, rules, uses_own_name=uses_own_name, ready_at=ready_at
            )
        if data.files:
            self._with_data.add(container_id)
        return data

    async def _write_marker(self, docker: Docker, container_id: str, ready_at: float) -> None:
        # The container may be gone or read-only. Without a marker, more of its files count as data.
        with suppress(BackendError):
            async with engine_call("mark a replica as ready"):
                await write_marker(docker, container_id, READY_MARKER, mtime=ready_at)
            if self._ready_times.get(container_id) == ready_at:
                self.forget(container_id)
