"""Finds the data that a container has written to its writable layer and to its anonymous volumes.

The files are classified as those of a version folder are, with the working directory in place of the folder.
Nothing runs in the container, because its image may have no shell. The engine lists the changes of the
writable layer. Everything else comes from the beginning of an archive, as `docker cp` gets it, and a
container that has written only generated files needs no archive.
"""

import asyncio
import io
import os
import tarfile
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import PurePath
from typing import Protocol

from aiodocker import Docker

from loadbalancer.artifacts.folders import file_kinds
from loadbalancer.artifacts.folders.file_kinds import FileKind
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.client import engine_call, ignore_not_found
from loadbalancer.backends.docker.engine_types import ContainerDetails
from loadbalancer.backends.docker.volumes.writable_layer import (
    COPY_MARKER,
    READY_MARKER,
    ChangeKind,
    list_changes,
)
from loadbalancer.config.values.data_paths import is_covered, is_disposable
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.container_data import MOVE_DIRECTORY, ContainerData, ContainerRules, WrittenFile

INSPECTION_TIMEOUT_SECONDS = 30.0
"""Limits the inspection of a container, so that one that hangs cannot prevent a rollback."""

MAX_READ_FILES = 20
"""The number of changed paths that are read. The others count as regular files of their name's kind."""

MAX_READ_DIRECTORIES = 3
"""The number of directories that are read whole, if there are more paths than that."""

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

_MARKERS = (READY_MARKER, COPY_MARKER)


class ContainerReader(Protocol):
    """Reads the files of one container."""

    async def list_changes(self) -> Mapping[str, ChangeKind]:
        """Return what `docker diff` lists: the changes of the writable layer, and their parents."""

    async def read_archive(self, path: PurePath, limit: int) -> bytes | None:
        """Return at most `limit` bytes of the tar archive of `path`. They are empty if it does not exist.

        Return None if the path may exist, but could not be read.
        """

    async def read_exact_time(self, path: PurePath) -> float | None:
        """Return the Unix time of a file's last change, if known. An archive has only whole seconds."""
        return None

    async def read_image_time(self, image_id: str) -> float:
        """Return the Unix time at which an image was built, or 0 if it is unknown."""
        return 0


class EngineReader(ContainerReader):
    """Reads a container through the Engine API. All methods may raise `DockerError`."""

    def __init__(self, docker: Docker, container_id: str) -> None:
        self._docker = docker
        self._id = container_id

    async def list_changes(self) -> Mapping[str, ChangeKind]:
        return await list_changes(self._docker, self._id)

    async def read_archive(self, path: PurePath, limit: int) -> bytes:
        with ignore_not_found():
            async with engine_api.open_archive(self._docker, self._id, path) as response:
                try:
                    return await response.content.readexactly(limit)
                except asyncio.IncompleteReadError as end:
                    return end.partial
        return b""

    async def read_exact_time(self, path: PurePath) -> float | None:
        with ignore_not_found():
            return _parse_time((await engine_api.stat_path(self._docker, self._id, path))["mtime"])
        return None

    async def read_image_time(self, image_id: str) -> float:
        with ignore_not_found():
            if created := (await engine_api.inspect_image(self._docker, image_id)).get("Created"):
                return _parse_time(created)
        return 0


def _parse_time(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


async def inspect_container(
    docker: Docker,
    container_id: str,
    name: str,
    rules: ContainerRules,
    *,
    uses_own_name: bool = False,
    ready_at: float | None = None,
) -> ContainerData:
    """Return the data of a container. A failure is reported in the result, together with the files that
    had been found by then. A container that is gone has no files.

    Args:
        uses_own_name: Whether the result has the container's name on the engine instead of `name`.
        ready_at: See `WrittenContainerFiles`.
    """
    written = None
    try:
        async with engine_call(f"read the files of {name}", INSPECTION_TIMEOUT_SECONDS):
            with ignore_not_found():
                details = await engine_api.inspect_container(docker, container_id)
                if uses_own_name:
                    name = details["Name"].removeprefix("/")
                written = WrittenContainerFiles(EngineReader(docker, container_id), details, rules, ready_at)
                return await written.inspect(name, await _date_volumes(docker, details, rules.anonymous))
    except BackendError as error:
        return written.summarize(name, str(error)) if written else ContainerData(name, problem=str(error))
    return ContainerData(name)


async def _date_volumes(
    docker: Docker, details: ContainerDetails, targets: Collection[str]
) -> dict[PurePath, float]:
    """Return a Unix time for each of the volumes at `targets`, after which its image has written nothing.

    The engine fills a new volume from the image, and keeps the times of those files. They are older than the
    volume, and than the image. Neither time is enough alone: the volume may come from an earlier image, and
    engines before 23 report the volume's last change as its creation.
    """
    times = {}
    for mount in details["Mounts"]:
        if PurePath(mount["Destination"]) in map(PurePath, targets):
            volume = await engine_api.inspect_volume(docker, mount["Name"])
            image = await engine_api.inspect_image(docker, details["Image"])
            dates = filter(None, (volume.get("CreatedAt"), image.get("Created"), details["Created"]))
            times[PurePath(mount["Destination"])] = min(map(_parse_time, dates))
    return times


class WrittenContainerFiles:
    """One inspection of a container.

    Args:
        details: The container's inspect data.
        ready_at: The Unix time at which it first became ready, or None to look for its marker.
    """

    def __init__(
        self,
        reader: ContainerReader,
        details: ContainerDetails,
        rules: ContainerRules,
        ready_at: float | None = None,
    ) -> None:
        self._reader = reader
        self._details = details
        self._ready_at = ready_at
        self._image_time: float | None = None
        self._rules = rules
        self._mount_points = {PurePath(mount["Destination"]) for mount in details["Mounts"]}
        self._home = PurePath(details["Config"].get("WorkingDir") or "/")

        # A volume that the container already mounts hides nothing. An anonymous one gives way to a named one.
        staying = self._mount_points - set(map(PurePath, rules.anonymous))
        self._new_mounts = set(map(PurePath, rules.mounts)) - staying

        self._changed: set[PurePath] = set()
        """Every path that differs from the image, including generated files."""
        self._added: set[PurePath] = set()
        self._copied: list[PurePath] = []
        """The paths that were copied into this container from one that could not start."""
        self._kinds: dict[PurePath, FileKind] = {}
        self._has_code: dict[PurePath, bool] = {PurePath("/"): True}
        self._mixed: set[PurePath] = set()
        """The directories that are meant for data, although the image has files there."""

    async def inspect(self, name: str, volumes: Mapping[PurePath, float]) -> ContainerData:
        """Return the container's data. If this is interrupted, `summarize` returns what has been found.

        Args:
            volumes: The mount points to look into, each with the Unix time after which a file is written.
        """
        # Listing the changes is slow, and this pattern would cover all of them.
        if "*" in self._rules.disposable and not self._new_mounts:
            return ContainerData(name)

        # The steps that find files come before those that only correct the list or improve the advice.
        listed = await self._list_layer()
        for target, since in volumes.items():
            await self._list_volume(target, since)
        await self._read_files(listed)

        for directory in self._rules.seeded:
            await self._check_for_code(directory)
        for path in sorted(self._kinds):
            for directory in self._list_candidates(path):
                if not await self._check_for_code(directory):
                    break

        return self.summarize(name)

    def summarize(self, name: str, problem: str = "") -> ContainerData:
        """Return what the inspection has found so far."""
        kinds = sorted(self._kinds.items())
        files = [WrittenFile(path, kind, self._choose_directory(path)) for path, kind in kinds]
        code = [directory for directory in self._rules.seeded if self._has_code.get(directory)]
        return ContainerData(name, files, problem, {*code, *self._mixed}, str(self._home))

    async def _list_layer(self) -> set[PurePath]:
        """Classify the changes of the writable layer by their names, and return those that count."""
        changes = {PurePath(path): kind for path, kind in (await self._reader.list_changes()).items()}
        self._changed.update(changes)
        self._added.update(path for path, kind in changes.items() if kind is ChangeKind.ADDED)

        # The list also has the parents of each change, and the mount points that the engine has created.
        directories = {path.parent for path in changes} | self._mount_points
        self._kinds |= await asyncio.to_thread(
            self._classify_all,
            [path for path, kind in changes.items() if kind is not ChangeKind.DELETED],
            directories,
        )
        return self._kinds.keys() & changes.keys()

    async def _read_files(self, paths: Collection[PurePath]) -> None:
        """Correct the kinds of the paths, and drop those that hold no data."""
        if paths and self._ready_at is None and PurePath(READY_MARKER) in self._changed:
            self._ready_at = await self._read_ready_time()
        if paths and PurePath(COPY_MARKER) in self._changed:
            self._copied = await self._read_copied_paths()

        unread = set(paths)
        tried = {PurePath("/")}
        for _ in range(MAX_READ_DIRECTORIES):
            unknown = [path for path in unread if self._kinds[path] is FileKind.UNKNOWN]
            counts = Counter(parent for path in unknown for parent in path.parents if parent not in tried)
            if len(unknown) <= MAX_READ_FILES or not counts:
                break

            directory = max(counts, key=lambda parent: (counts[parent], len(parent.parts), parent))
            tried.add(directory)
            archive = await self._reader.read_archive(directory, DIRECTORY_ARCHIVE_BYTES) or b""
            for member in list_members(archive):
                if (path := directory.parent / member.name) in unread:
                    unread.remove(path)
                    await self._judge(path, archive, member)

        # Short paths come first, because a deep one most likely belongs to a directory that holds data.
        for path in sorted(unread, key=lambda path: (len(path.parts), path))[:MAX_READ_FILES]:
            if (start := await self._reader.read_archive(path, FILE_ARCHIVE_BYTES)) is not None:
                await self._judge(path, start, next(list_members(start), None))

    async def _read_ready_time(self) -> float | None:
        marker = PurePath(READY_MARKER)
        if (exact := await self._reader.read_exact_time(marker)) is not None:
            return exact
        archive = await self._reader.read_archive(marker, FILE_ARCHIVE_BYTES) or b""
        return next((member.mtime for member in list_members(archive)), None)

    async def _read_copied_paths(self) -> list[PurePath]:
        archive = await self._reader.read_archive(PurePath(COPY_MARKER), DIRECTORY_ARCHIVE_BYTES) or b""
        if (member := next(list_members(archive), None)) is None:
            return [PurePath("/")]  # Any file may be a copy.

        contents = os.fsdecode(archive[member.offset_data : member.offset_data + member.size])
        return [PurePath(path) for path in contents.split("\0")[:-1]]

    async def _judge(self, path: PurePath, archive: bytes, member: tarfile.TarInfo | None) -> None:
        """Drop a path that is an empty directory, a socket, a link or a product of the container's start."""
        # The archive of a directory has a file's second name as a hard link.
        if member is None or not (member.isfile() or member.islnk()) or self._is_empty_database(path, member):
            del self._kinds[path]
            return

        self._apply_header(path, archive, member)
        if self._kinds[path] is FileKind.UNKNOWN and await self._is_from_startup(path, int(member.mtime)):
            del self._kinds[path]

    def _is_empty_database(self, path: PurePath, member: tarfile.TarInfo) -> bool:
        """Return whether a program has only opened a database, for which SQLite creates an empty file."""
        has_journal = any(
            PurePath(f"{path}{suffix}") in self._changed for suffix in file_kinds.JOURNAL_SUFFIXES
        )
        return file_kinds.has_database_suffix(path) and member.isfile() and not (member.size or has_journal)

    async def _is_from_startup(self, path: PurePath, second: int) -> bool:
        """Return whether a file that was last changed in the given second predates the first request."""
        if is_covered(path, self._copied):
            return False

        # A file from before the container was either copied in with its time, or only got another owner.
        if second < int(_parse_time(self._details["Created"])):
            if self._image_time is None:
                self._image_time = await self._reader.read_image_time(self._details["Image"])
            return path not in self._added and second <= self._image_time

        if self._ready_at is None or second > self._ready_at:
            return False
        if second + 1 <= self._ready_at:
            return True
        exact = await self._reader.read_exact_time(path)
        return exact is not None and exact < self._ready_at

    async def _list_volume(self, target: PurePath, since: float) -> None:
        anything = self._classify_all([target / "*"], ())
        if not anything and not any(mount.is_relative_to(target) for mount in self._new_mounts):
            return

        archive = await self._reader.read_archive(target, DIRECTORY_ARCHIVE_BYTES)
        if archive is None:
            self._kinds |= anything
            return

        members = {
            target.parent / member.name: member
            for member in list_members(archive)
            if member.isfile() and member.mtime > since
        }
        self._changed.update(members)

        kinds = self._classify_all(members, ())
        self._kinds |= kinds
        for path in kinds.keys() & members.keys():
            self._apply_header(path, archive, members[path])

        # The part that was not read may have data.
        if not kinds and len(archive) == DIRECTORY_ARCHIVE_BYTES:
            self._kinds |= anything

    def _apply_header(self, path: PurePath, archive: bytes, member: tarfile.TarInfo) -> None:
        header = archive[member.offset_data : member.offset_data + file_kinds.HEADER_BYTES]
        if self._kinds[path] is FileKind.UNKNOWN:
            self._kinds[path] = file_kinds.classify_header(path, header)

    def _classify_all(
        self, paths: Collection[PurePath], skipped: Collection[PurePath]
    ) -> dict[PurePath, FileKind]:
        """Return the kinds that the names suggest, without the files that nobody would miss."""
        assets = file_kinds.find_asset_directories(map(self._make_relative, paths))

        kinds: dict[PurePath, FileKind] = {}
        for file in paths:
            path = self._strip_journal_suffix(file)
            if file not in skipped and (kind := self._classify(path, assets)) is not FileKind.GENERATED:
                kinds[path] = kind
        return kinds

    def _strip_journal_suffix(self, path: PurePath) -> PurePath:
        """Return the database to which a journal belongs. A write may have reached only the journal."""
        for suffix in file_kinds.JOURNAL_SUFFIXES:
            database = PurePath(str(path).removesuffix(suffix))
            if database != path and (database in self._changed or file_kinds.has_database_suffix(database)):
                return database
        return path

    def _classify(self, path: PurePath, assets: Collection[PurePath]) -> FileKind:
        if is_covered(path, self._rules.seeded):
            return FileKind.GENERATED

        # A mount says that its directory holds data. Only an entry other than `*` can deny that.
        if not self._new_mounts.isdisjoint(path.parents):
            specific = [pattern for pattern in self._rules.disposable if pattern != "*"]
            return FileKind.GENERATED if self._matches(path, specific) else FileKind.DECLARED

        if self._matches(path, self._rules.disposable):
            return FileKind.GENERATED
        if self._is_cache(path.parent) or path.name == "docker-init" or str(path) in _MARKERS:
            return FileKind.GENERATED

        # Among the files of the system and of tools, only databases and upload directories count.
        is_outside = self._home == PurePath("/") or not path.is_relative_to(self._home)
        is_system = is_outside and (file_kinds.belongs_to_tool(path) or is_covered(path, _SYSTEM_DIRECTORIES))

        # A program may unpack pictures into its hidden directory, so only the time tells them from uploads.
        is_static = is_system or (is_outside and any(part.startswith(".") for part in path.parts))
        kind = file_kinds.classify_file(None, self._make_relative(path), is_static=is_static, assets=assets)
        return FileKind.GENERATED if is_system and kind is FileKind.UNKNOWN else kind

    def _matches(self, path: PurePath, patterns: Collection[str]) -> bool:
        return is_disposable(path, patterns) or is_disposable(self._make_relative(path), patterns)

    def _is_cache(self, directory: PurePath) -> bool:
        return any(map(file_kinds.is_cache_directory, self._make_relative(directory).parts))

    def _make_relative(self, path: PurePath) -> PurePath:
        """Strip the working directory, whose name, such as `/build`, says nothing about the files in it."""
        return path.relative_to(self._home if path.is_relative_to(self._home) else "/")

    def _choose_directory(self, path: PurePath) -> PurePath | None:
        """Return where a volume should be mounted in order to keep a file. See `WrittenFile`."""
        if self._kinds[path] is FileKind.DECLARED:
            return next(parent for parent in path.parents if parent in self._new_mounts)

        for directory in self._list_candidates(path):
            # If time has run out before the directory was read, only its name is left to go by.
            is_for_data = directory in self._added or file_kinds.is_data_directory(directory.name)
            if not self._has_code.get(directory, not is_for_data):
                return directory
        return None

    def _list_candidates(self, path: PurePath) -> list[PurePath]:
        """Return the directories at which a volume could keep a file, starting with the best one."""
        parents = list(reversed(path.parents))
        candidates = [parent for parent in parents if parent in self._mount_points]

        # The next upload may get another subdirectory, so the outermost directory is the best one.
        if uploads := file_kinds.find_upload_directory(self._make_relative(path)):
            candidates.append(path.parents[len(self._make_relative(path).parts) - len(uploads.parts) - 1])
        candidates += [parent for parent in parents if parent in self._added]
        return [*candidates, path.parent]

    async def _check_for_code(self, directory: PurePath) -> bool:
        if directory not in self._has_code:
            self._has_code[directory] = await self._find_code(directory)
        return self._has_code[directory]

    async def _find_code(self, directory: PurePath) -> bool:
        """Return whether the image has files in a directory that rule out a volume there."""
        # The files of a volume are missing from the changes, so they would all pass for those of the image.
        if directory in self._added or is_covered(directory, self._mount_points):
            return False

        archive = await self._reader.read_archive(directory, DIRECTORY_ARCHIVE_BYTES)
        if archive is None:
            return not file_kinds.is_data_directory(directory.name)

        # Advice to move data from `data` to `data/data` would be absurd, unless the program itself is there.
        is_move_target = directory.name == MOVE_DIRECTORY and not self._home.is_relative_to(directory)

        for member in list_members(archive):
            path = directory.parent / member.name
            is_seed = path.name.startswith(".") or file_kinds.has_database_suffix(path)
            is_written = path in self._changed or is_covered(path, self._mount_points)
            if not member.isfile() or is_written or is_seed:
                continue

            is_sample = file_kinds.has_upload_suffix(path) and file_kinds.is_data_directory(directory.name)
            if not (is_sample or is_move_target):
                return True
            self._mixed.add(directory)

        # A large database may have hidden the rest, and then only the directory's name is left to go by.
        return len(archive) == DIRECTORY_ARCHIVE_BYTES and not file_kinds.is_data_directory(directory.name)


def list_members(archive: bytes) -> Iterator[tarfile.TarInfo]:
    """Yield the members of a tar archive whose end may be missing."""
    with suppress(tarfile.ReadError), tarfile.open(fileobj=io.BytesIO(archive), mode="r:") as members:
        yield from members
