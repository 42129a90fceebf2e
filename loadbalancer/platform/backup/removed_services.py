"""Finds the data of services that `down` has removed from a project that still runs.

No backup contains a removed service. But it may be the database whose rows refer to the project's other
files, and the next `up` may bring it back. A backup or a restore of the project without it is incomplete.
"""

import asyncio
from collections.abc import Callable
from pathlib import PurePath

from loadbalancer.artifacts.backup.format import ExternalData
from loadbalancer.artifacts.backup.selection import ServiceData
from loadbalancer.artifacts.folders.persistent_paths import PersistentPaths
from loadbalancer.artifacts.folders.store import FolderStore
from loadbalancer.fleet.model.backend import FullBackend
from loadbalancer.platform.backup.inventory import describe_persistent_path, list_mounts, look_up
from loadbalancer.platform.control.service_manager import ServiceManager
from loadbalancer.platform.state.desired import DesiredService


class RemovedServices:
    """Reads the saved state of removed services.

    Args:
        make_backend: Creates the backend of the service with a name.
    """

    def __init__(self, manager: ServiceManager, make_backend: Callable[[str], FullBackend]) -> None:
        self._manager = manager
        self._make_backend = make_backend

    async def list_data(self, project: str = "") -> list[ServiceData]:
        """Return their persistent paths and named volumes that may still exist. May raise `BackendError`.

        Args:
            project: The project to look at, or an empty string for all that run.
        """
        desired = self._manager.store.desired
        running = {entry.project for entry in desired.wanted if project in ("", entry.project)}

        found = []
        for name in desired.retired:
            if not (owner := desired.retired_projects.get(name)) or owner not in running:
                continue

            # A service that `up` brings back meanwhile must not have two backends at once.
            async with self._manager.get_lock(name):
                if name in self._manager.store.desired.retired and name not in self._manager.controllers:
                    found += [ServiceData(name, data) for data in await self._read_service(name)]
        return found

    async def _read_service(self, name: str) -> list[ExternalData]:
        backend = self._make_backend(name)
        await backend.open()
        try:
            return await _list_existing_data(backend)
        finally:
            await backend.close()


async def _list_existing_data(backend: FullBackend) -> list[ExternalData]:
    saved = await DesiredService.load(backend.storage)
    if saved is None or (version := saved.current_version) is None:
        return []

    volumes = [data for data in await list_mounts(backend, version) if data.kind == "volume"]
    existing = [data for data in volumes if (await look_up(backend, data)).exists is not False]

    if version.spec.files:
        persistent = PersistentPaths(FolderStore(backend.folders().root))
        paths = await asyncio.to_thread(_list_existing_paths, persistent, version.spec.files)
        existing += [await describe_persistent_path(backend, str(path)) for path in paths]
    return existing


def _list_existing_paths(persistent: PersistentPaths, folder: str) -> list[PurePath]:
    """Return a version folder's persistent paths that exist, also where the program has replaced the link.

    The value of `persist` has gone with the service's options, but the folder has a record of its links.
    """
    return [path for path in persistent.read_linked_paths(folder) if persistent.find_data(folder, path)]
