"""Saves the files of an old replica that a mount of the next version hides.

A new named volume starts with the files that the replicas have at its mount point, and a plan asks about
files that any other mount would hide. But a replica runs without the mount until it is replaced, and may
write there later. By then, the next version uses the mount, and a copy into it could replace a file that is
open. Whatever the replica has there when it stops therefore goes to a volume of its own.

The check runs at each stop. One that began with a deployment would miss rollbacks, replicas that start later,
and restarts of the load balancer.
"""

from collections.abc import Iterable
from itertools import product

import structlog
from aiodocker import Docker

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.client import engine_call, ignore_not_found
from loadbalancer.backends.docker.volumes.directories import Directory, copy_to_separate_volume, find_sources
from loadbalancer.config.values.mounts import Mount
from loadbalancer.fleet.model.container_data import SeparateCopy

log = structlog.get_logger(__name__)


class LateFileSaver:
    """Copies the directories of one fleet's stopped containers. Methods may raise `BackendError`."""

    def __init__(self, docker: Docker, fleet: str) -> None:
        self._docker = docker
        self._fleet = fleet
        self._copied: set[tuple[str, str]] = set()
        """The container ID and the mount point of each directory that a volume has already."""

    def mark_copied(self, container_ids: Iterable[str], targets: Iterable[str]) -> None:
        self._copied.update(product(container_ids, targets))

    async def save(self, container_id: str, mount: Mount) -> SeparateCopy | None:
        """Copy a container's files below a mount point, unless it has none, or they have been copied."""
        if (container_id, mount.target) in self._copied:
            return None
        if (source := await self._find_files(container_id, mount.target)) is None:
            return None

        # The source of a bind mount is a path, which cannot be part of a volume's name.
        prefix = self._fleet if mount.source.startswith("/") else mount.source
        volume = await copy_to_separate_volume(self._docker, source, prefix)

        # A stop that fails is tried again, and must not make a second copy.
        self.mark_copied([container_id], [mount.target])

        copy = SeparateCopy(mount.source, source.name, volume)
        log.warning(
            "volume lacks the files of a replaced replica",
            code=LogCode.VOLUME_LACKS_FILES,
            volume=mount.source,
            replica=source.name,
            remedy=copy.describe_remedy(),
        )
        return copy

    async def _find_files(self, container_id: str, target: str) -> Directory | None:
        containers = []
        async with engine_call("inspect a replica"):
            with ignore_not_found():
                containers.append(await engine_api.inspect_container(self._docker, container_id))

        sources = await find_sources(self._docker, containers, target)
        return next((source for source in sources if not source.is_empty), None)
