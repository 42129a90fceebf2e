"""Saves the files that an old replica writes below a new mount point during the deployment.

A replica that has nothing there is not restarted for a copy, so it runs without the volume until it is
replaced. By then, the new version uses the volume, and a copy into it could replace a file that is open. The
files therefore go to a volume of their own, and the deployment says how to add them.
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
    has_declared_mount,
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

    def __init__(self, docker: Docker, fleet: str) -> None:
        self._docker = docker
        self._fleet = fleet
        self._watched: dict[str, _WatchedReplica] = {}
        """The replicas, by the ID of their container."""
        self._mounts: list[Mount] = []
        """The writable mounts of the deployment in progress, and of those that it has superseded."""
        self.copies: list[SeparateCopy] = []
        """The files that have been saved since the latest deployment began."""

    def begin_deployment(self, mounts: Sequence[Mount]) -> None:
        self._mounts += mounts
        self.copies = []

    def end_deployment(self) -> None:
        """Watch no further replicas. Those that are watched stay so, because they may still be stopping."""
        self._mounts = []

    async def watch_running(self, details: dict[str, Any]) -> None:
        """Watch a replica that is older than the deployment, except where it has files already. Those are
        copied into the new volume, or the plan has asked about them.
        """
        for mount in self._list_lacking_mounts(details):
            if not await self._find_files(details, mount):
                self._watch(details, mount)

    def watch_started(self, details: dict[str, Any]) -> None:
        """Watch a replica that has just started, such as the replacement of an old one that has crashed."""
        for mount in self._list_lacking_mounts(details):
            self._watch(details, mount)

    def unwatch(self, target: str) -> None:
        """Stop watching a directory, because a new volume has got the files of all replicas there."""
        for replica in self._watched.values():
            replica.mounts.pop(target, None)

    async def save_files(self, container_id: str) -> None:
        """Copy a container's watched directories to separate volumes, if they have files. This must precede
        the container's removal.
        """
        if (replica := self._watched.get(container_id)) is None:
            return

        # A mount is dropped only after its copy, because a stop that fails is tried again.
        for mount in list(replica.mounts.values()):
            if source := await self._find_files(replica.details, mount):
                # The source of a bind mount is a path, which cannot be part of a volume's name.
                prefix = self._fleet if mount.source.startswith("/") else mount.source
                volume = await copy_to_separate_volume(self._docker, source, prefix)
                copy = SeparateCopy(mount.source, source.name, volume)
                self.copies.append(copy)
                log.warning(
                    "volume lacks the files that a replica has written during the deployment",
                    code=LogCode.VOLUME_LACKS_FILES,
                    volume=mount.source,
                    replica=source.name,
                    remedy=copy.describe_remedy(),
                )
            replica.mounts.pop(mount.target, None)

        self._watched.pop(container_id, None)

    def _list_lacking_mounts(self, details: dict[str, Any]) -> list[Mount]:
        return [mount for mount in self._mounts if not has_declared_mount(details, mount.target)]

    def _watch(self, details: dict[str, Any], mount: Mount) -> None:
        replica = self._watched.setdefault(details["Id"], _WatchedReplica(details, {}))
        replica.mounts[mount.target] = mount

    async def _find_files(self, details: dict[str, Any], mount: Mount) -> Directory | None:
        sources = await find_sources(self._docker, [details], mount.target)
        return next((source for source in sources if not source.is_empty), None)
