"""Keeps the files that an old replica first writes during the deployment that mounts a volume in their place.

A replica that has nothing there is not restarted for a copy, so it runs without the volume until it is
replaced. By then, the new version uses the volume, and a copy into it could replace a file that is open. The
files therefore go to a volume of their own, and the log says how to add them.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import structlog
from aiodocker import Docker

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker.volumes.directories import (
    Directory,
    copy_to_separate_volume,
    find_sources,
    is_kept_by_mount,
)
from loadbalancer.config.values.mounts import Mount
from loadbalancer.fleet.model.container_data import SeparateCopy

log = structlog.get_logger(__name__)


class _WatchedReplica(NamedTuple):
    """A container's inspect data, and the mounts that it lacks and below which it had no files, by target."""

    details: dict[str, Any]
    mounts: dict[str, Mount]


class LateFileWatcher:
    """Watches replicas from a deployment's start until their removal. Methods may raise `BackendError`."""

    def __init__(self, docker: Docker) -> None:
        self._docker = docker
        self._watched: dict[str, _WatchedReplica] = {}
        """The replicas, by the ID of their container."""

    async def watch(self, replicas: Sequence[dict[str, Any]], mounts: Sequence[Mount]) -> list[Mount]:
        """Remember and return the mounts that replicas lack, and below which they have no files yet."""
        watched = []
        for details in replicas:
            lacking = [mount for mount in mounts if not is_kept_by_mount(details, mount.target)]
            unused = [mount for mount in lacking if not await self._find_files(details, mount)]
            watched += unused

            # A replica may still be stopping when the next deployment begins, so its mounts only add up.
            replica = self._watched.setdefault(details["Id"], _WatchedReplica(details, {}))
            replica.mounts.update((mount.target, mount) for mount in unused)
        return [mount for mount in mounts if mount in watched]

    def unwatch(self, target: str) -> None:
        """Stop watching a directory, because a new volume has got the files of all replicas there."""
        for replica in self._watched.values():
            replica.mounts.pop(target, None)

    async def keep_files(self, container_id: str) -> None:
        """Copy what a container has written there since. This must precede its removal."""
        if (replica := self._watched.get(container_id)) is None:
            return

        # A mount is dropped only after its copy, because a stop that fails is tried again.
        for mount in list(replica.mounts.values()):
            if source := await self._find_files(replica.details, mount):
                copy = await copy_to_separate_volume(self._docker, source, mount.source)
                log.warning(
                    "volume lacks the files that a replica has written during the deployment",
                    code=LogCode.VOLUME_LACKS_FILES,
                    volume=mount.source,
                    replica=source.name,
                    remedy=SeparateCopy(mount.source, source.name, copy).describe_remedy(),
                )
            replica.mounts.pop(mount.target, None)

        self._watched.pop(container_id, None)

    async def _find_files(self, details: dict[str, Any], mount: Mount) -> Directory | None:
        sources = await find_sources(self._docker, [details], mount.target)
        return next((source for source in sources if not source.is_empty), None)
