"""Finds the data that a container has written to its writable layer and to its anonymous volumes.

The files are classified as those of a version folder are, with the working directory in place of the folder.
Nothing runs in the container, because its image may have no shell. The engine lists the changes of the
writable layer. Everything else comes from the beginning of an archive, as `docker cp` gets it, and a
container that has written only generated files needs no archive.
"""

import asyncio
import io
import tarfile
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import PurePath
from typing import Any, Protocol

from aiodocker import Docker

from loadbalancer.artifacts.folders import file_kinds
from loadbalancer.artifacts.folders.file_kinds import FileKind
from loadbalancer.backends.docker.client import engine_call, ignore_not_found
from loadbalancer.backends.docker.volumes.writable_layer import ChangeKind, list_changes
from loadbalancer.config.values.data_paths import is_covered, is_disposable
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.container_data import ContainerData, ContainerRules, WrittenFile

INSPECTION_TIMEOUT_SECONDS = 30.0
"""Limits the inspection of a container, so that one that hangs cannot prevent a rollback."""

MAX_READ_FILES = 20
"""The number of changed paths that are read. The others count as regular files of their name's kind."""

FILE_ARCHIVE_BYTES = 8 * 1024
DIRECTORY_ARCHIVE_BYTES = 8 * 1024 * 1024
"""How much is read of the archive of a directory. The contents of its files lie between their names."""

_SYSTEM_DIRECTORIES = [
    PurePath(path)
    for path in (
        *("/bin", "/etc", "/go", "/lib", "/run", "/sbin", "/var/lib/apt", "/var/lib/dpkg", "/var/run"),
        *("/usr/bin", "/usr/lib", "/usr/sbin", "/usr/share"),
        *("/usr/local/bin", "/usr/local/etc", "/usr/local/lib", "/usr/local/share"),
    )
]
"""Entry points write configuration files and install packages there."""


class ContainerReader(Protocol):
    """Reads the files of one container."""

    async def list_changes(self) -> Mapping[str, ChangeKind]:
        """Return what `docker diff` lists: the changes of the writable layer, and their parents."""

    async def read_archive(self, path: PurePath, limit: int) -> bytes | None:
        """Return at most `limit` bytes of the tar archive of `path`. They are empty if it does not exist.

        Return None if the path may exist, but could not be read.
        """


class EngineReader(ContainerReader):
    """Reads a container through the Engine API. All methods may raise `DockerError`."""

    def __init__(self, docker: Docker, container_id: str) -> None:
        self._docker = docker
        self._id = container_id

    async def list_changes(self) -> Mapping[str, ChangeKind]:
        return await list_changes(self._docker, self._id)

    async def read_archive(self, path: PurePath, limit: int) -> bytes:
        with ignore_not_found():
            async with self._docker._query(
                f"containers/{self._id}/archive",
                params={"path": str(path)},
                headers={"Accept-Encoding": "identity"},
            ) as response:
                try:
                    return await response.content.readexactly(limit)
                except asyncio.IncompleteReadError as end:
                    return end.partial
        return b""


async def inspect_container(
    docker: Docker, container_id: str, name: str, rules: ContainerRules
) -> ContainerData:
    """Return what a container has written. A failure is reported in the result, and a container that is gone
    has no files.
    """
    try:
        async with engine_call(f"read the files of {name}", INSPECTION_TIMEOUT_SECONDS):
            with ignore_not_found():
                details = await docker.containers.container(container_id).show()
                written = WrittenContainerFiles(EngineReader(docker, container_id), details, rules)
                return await written.inspect(name, await _date_volumes(docker, details, rules.anonymous))
    except BackendError as error:
        return ContainerData(name, problem=str(error))
    return ContainerData(name)


async def _date_volumes(
    docker: Docker, details: dict[str, Any], targets: Collection[str]
) -> dict[PurePath, float]:
    """Return a Unix time for each of the volumes at `targets`, after which its image has written nothing.

    The engine fills a new volume from the image, and keeps the times of those files. They are older than the
    volume, and than the image. Neither time is enough alone: the volume may come from an earlier image, and
    engines before 23 report the volume's last change as its creation.
    """
    times = {}
    for mount in details["Mounts"]:
        if PurePath(mount["Destination"]) in map(PurePath, targets):
            volume = await docker._query_json(f"volumes/{mount['Name']}")
            image = await docker.images.inspect(details["Image"])
            dates = filter(None, (volume.get("CreatedAt"), image.get("Created"), details["Created"]))
            times[PurePath(mount["Destination"])] = min(map(datetime.fromisoformat, dates)).timestamp()
    return times


class WrittenContainerFiles:
    """One inspection of a container.

    Args:
        details: The container's inspect data.
    """

    def __init__(self, reader: ContainerReader, details: Mapping[str, Any], rules: ContainerRules) -> None:
        self._reader = reader
        self._rules = rules
        self._mount_points = {PurePath(mount["Destination"]) for mount in details["Mounts"]}
        self._home = PurePath(details["Config"].get("WorkingDir") or "/")
        self._changed: set[PurePath] = set()
        """Every path that differs from the image, including generated files."""
        self._added: set[PurePath] = set()
        self._has_code: dict[PurePath, bool] = {PurePath("/"): True}

    async def inspect(self, name: str, volumes: Mapping[PurePath, float]) -> ContainerData:
        """Return the container's data.

        Args:
            volumes: The mount points to look into, each with the Unix time after which a file is written.
        """
        # Listing the changes is slow, and this pattern would cover all of them.
        if "*" in self._rules.disposable:
            return ContainerData(name)

        kinds = await self._inspect_layer()

        for target, since in volumes.items():
            if not self._is_cache(target):
                kinds |= await self._inspect_volume(target, since)

        files = []
        for path, kind in sorted(kinds.items()):
            files.append(WrittenFile(path, kind, await self._choose_directory(path)))
        return ContainerData(name, files)

    async def _inspect_layer(self) -> dict[PurePath, FileKind]:
        changes = {PurePath(path): kind for path, kind in (await self._reader.list_changes()).items()}
        self._changed.update(changes)
        self._added.update(path for path, kind in changes.items() if kind is ChangeKind.ADDED)

        # The list also has the parents of each change, and the mount points that the engine has created.
        directories = {path.parent for path in changes} | self._mount_points
        kinds = await asyncio.to_thread(
            self._classify_all,
            [path for path, kind in changes.items() if kind is not ChangeKind.DELETED],
            directories,
        )

        # It does not say which of the remaining paths are empty directories, sockets or links. Short paths
        # come first, because a deep one most likely belongs to a directory that is known to hold data.
        listed = kinds.keys() & changes.keys()
        for path in sorted(listed, key=lambda path: (len(path.parts), path))[:MAX_READ_FILES]:
            archive = await self._reader.read_archive(path, FILE_ARCHIVE_BYTES)
            if archive is None:
                continue

            member = next(_list_members(archive), None)
            if member is None or not member.isfile():
                del kinds[path]
            elif _has_database_header(archive, member):
                kinds[path] = FileKind.DATABASE
        return kinds

    async def _inspect_volume(self, target: PurePath, since: float) -> dict[PurePath, FileKind]:
        archive = await self._reader.read_archive(target, DIRECTORY_ARCHIVE_BYTES)
        unknown = dict.fromkeys(self._classify_all([target / "*"], ()), FileKind.UNKNOWN)
        if archive is None:
            return unknown

        members = {
            target.parent / member.name: member
            for member in _list_members(archive)
            if member.isfile() and member.mtime > since
        }
        self._changed.update(members)
        self._has_code[target] = False  # The image declares it as a place for data.

        kinds = self._classify_all(members, ())
        for path in kinds.keys() & members.keys():
            if _has_database_header(archive, members[path]):
                kinds[path] = FileKind.DATABASE

        # The part that was not read may have data.
        if not kinds and len(archive) == DIRECTORY_ARCHIVE_BYTES:
            return unknown
        return kinds

    def _classify_all(
        self, paths: Collection[PurePath], skipped: Collection[PurePath]
    ) -> dict[PurePath, FileKind]:
        """Return the kinds that the names suggest, without the generated and the disposable files."""
        kinds: dict[PurePath, FileKind] = {}
        for file in paths:
            path = self._strip_journal_suffix(file)
            if file not in skipped and (kind := self._classify(path)) is not FileKind.GENERATED:
                kinds[path] = kind
        return kinds

    def _strip_journal_suffix(self, path: PurePath) -> PurePath:
        """Return the database to which a journal belongs. A write may have reached only the journal."""
        for suffix in file_kinds.JOURNAL_SUFFIXES:
            database = PurePath(str(path).removesuffix(suffix))
            if database != path and (database in self._changed or file_kinds.has_database_suffix(database)):
                return database
        return path

    def _classify(self, path: PurePath) -> FileKind:
        relative = self._make_relative(path)
        if self._is_cache(path.parent) or path.name == "docker-init":
            return FileKind.GENERATED
        if is_disposable(path, self._rules.disposable) or is_disposable(relative, self._rules.disposable):
            return FileKind.GENERATED

        # Outside the application, tools keep their settings in hidden files. As in a directory of static
        # files, only databases and upload directories count there.
        is_outside = self._home == PurePath("/") or not path.is_relative_to(self._home)
        is_hidden = any(part.startswith(".") for part in path.parts)
        is_system = is_outside and (is_hidden or is_covered(path, _SYSTEM_DIRECTORIES))
        return file_kinds.classify_file(None, relative, is_static=is_system)

    def _is_cache(self, directory: PurePath) -> bool:
        return any(map(file_kinds.is_cache_directory, self._make_relative(directory).parts))

    def _make_relative(self, path: PurePath) -> PurePath:
        """Strip the working directory, whose name, such as `/build`, says nothing about the files in it."""
        return path.relative_to(self._home if path.is_relative_to(self._home) else "/")

    async def _choose_directory(self, path: PurePath) -> PurePath | None:
        """Return where a volume should be mounted in order to keep a file. See `WrittenFile`."""
        parents = list(reversed(path.parents))
        candidates = [parent for parent in parents if str(parent) in self._rules.new_mounts]
        candidates += [parent for parent in parents if parent in self._mount_points]

        # The next upload may get another subdirectory, so the outermost directory is the best one.
        if uploads := file_kinds.find_upload_directory(self._make_relative(path)):
            candidates.append(path.parents[len(self._make_relative(path).parts) - len(uploads.parts) - 1])
        candidates += [parent for parent in parents if parent in self._added]
        candidates.append(path.parent)

        for directory in candidates:
            if directory not in self._has_code:
                self._has_code[directory] = await self._find_code(directory)
            if not self._has_code[directory]:
                return directory
        return None

    async def _find_code(self, directory: PurePath) -> bool:
        """Return whether the image has files in a directory, other than placeholders and sample data."""
        if directory in self._added:
            return False

        archive = await self._reader.read_archive(directory, DIRECTORY_ARCHIVE_BYTES)
        if archive is None:
            return not file_kinds.is_data_directory(directory.name)

        for member in _list_members(archive):
            path = directory.parent / member.name
            is_sample = file_kinds.has_upload_suffix(path) or file_kinds.has_database_suffix(path)
            if member.isfile() and not (path in self._changed or path.name.startswith(".") or is_sample):
                return True

        # A large database may have hidden the rest, and then only the directory's name is left to go by.
        return len(archive) == DIRECTORY_ARCHIVE_BYTES and not file_kinds.is_data_directory(directory.name)


def _list_members(archive: bytes) -> Iterator[tarfile.TarInfo]:
    """Yield the members of a tar archive whose end may be missing."""
    with suppress(tarfile.ReadError), tarfile.open(fileobj=io.BytesIO(archive), mode="r:") as members:
        yield from members


def _has_database_header(archive: bytes, member: tarfile.TarInfo) -> bool:
    return archive.startswith(file_kinds.SQLITE_HEADER, member.offset_data)
