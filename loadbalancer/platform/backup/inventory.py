"""Finds what a service needs besides its code: persistent paths, volumes, bind mounts and the like."""

import asyncio

from loadbalancer.artifacts.backup.format import ExternalData
from loadbalancer.artifacts.folders.persistent_paths import PersistentPaths
from loadbalancer.artifacts.folders.store import PERSISTENT_DIRECTORY, FolderStore
from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.config.values.data_paths import parse_paths
from loadbalancer.config.values.mounts import parse_mount
from loadbalancer.fleet.model.backend import FullBackend
from loadbalancer.fleet.model.backup_driver import DataLookup, look_up_path
from loadbalancer.platform.state.desired import DesiredService


async def list_data(backend: FullBackend, state: DesiredService) -> list[ExternalData]:
    """Return the mounts of the versions that serve, and the persistent paths, which need not exist yet."""
    data = []
    for version in state.versions:
        if version.number in state.serving_versions:
            data += await list_mounts(backend, version)

    if any(version.spec.files for version in state.versions):
        paths = parse_paths(backend.folders().get_persist())
        data += [await describe_persistent_path(backend, str(path)) for path in paths]
    return list(dict.fromkeys(data))


async def describe_persistent_path(backend: FullBackend, path: str) -> ExternalData:
    location = await asyncio.to_thread(_locate, backend, path)
    return ExternalData(kind="persistent path", name=path, location=location)


async def list_detached_volumes(backend: FullBackend, state: DesiredService) -> list[ExternalData]:
    """Return the volumes that only retained versions mount and that may exist. A rollback needs them."""
    mounted: list[ExternalData] = []
    retained: list[ExternalData] = []
    for version in state.versions:
        group = mounted if version.number in state.serving_versions else retained
        group += await list_mounts(backend, version)

    volumes = [data for data in dict.fromkeys(retained) if data.kind == "volume" and data not in mounted]
    return [data for data in volumes if (await look_up(backend, data)).exists is not False]


async def list_mounts(backend: FullBackend, version: ServiceVersion) -> list[ExternalData]:
    data = await backend.backup_driver().list_data(version.spec)
    seeder = backend.volume_seeder()
    if seeder is None:
        return data

    # After a failed deployment or a rollback, a version mounts a volume that only a later version names.
    for volume in await seeder.list_seeded_volumes(version):
        name = parse_mount(volume).source
        data.append(ExternalData(kind="volume", name=name, location=name))

    seedings = await seeder.list_seedings()
    return [mount.model_copy(update={"seeding": seedings.get(mount.location)}) for mount in data]


async def look_up(backend: FullBackend, data: ExternalData) -> DataLookup:
    """Return where this server has, or would have, some data that any server has listed."""
    if data.kind == "persistent path":
        return await asyncio.to_thread(lambda: look_up_path(_locate(backend, data.name)))
    return await backend.backup_driver().look_up(data)


def locate_links(backend: FullBackend, data: ExternalData) -> tuple[str, str] | None:
    """Return the value of `Root.links` for some data."""
    if data.kind != "persistent path":
        return None
    folders = backend.folders().root
    return str(folders / PERSISTENT_DIRECTORY), str(folders)


def _locate(backend: FullBackend, path: str) -> str:
    return str(PersistentPaths(FolderStore(backend.folders().root)).locate(path))
