"""Copies only the data of a container that cannot start, so that a stale PID file or cache stays behind."""

import asyncio
import os
import tarfile
import tempfile
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from pathlib import PurePath
from typing import IO

from aiodocker import Docker

from loadbalancer.artifacts.folders.file_kinds import JOURNAL_SUFFIXES, is_cache_directory
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.engine_types import ContainerDetails
from loadbalancer.backends.docker.volumes.writable_layer import (
    COPY_MARKER,
    list_changes,
    select_paths,
    write_marker,
)
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.container_data import WrittenFile

_BLOCK_BYTES = 1024 * 1024


async def copy_data(
    docker: Docker,
    source: ContainerDetails,
    target_id: str,
    files: Collection[WrittenFile],
    on_progress: Callable[[], None],
) -> None:
    """Copy files between two stopped containers. Call this in an `engine_call`."""
    listed = await list_changes(docker, source["Id"])
    wanted = await asyncio.to_thread(_select_data, files, listed)
    changes = {path: kind for path, kind in listed.items() if path in wanted}

    # A request for each file would be slow, so whole directories are read and then filtered.
    for path in select_paths(changes, {mount["Destination"] for mount in source["Mounts"]}):
        parent = PurePath(path).parent
        try:
            with tempfile.TemporaryFile() as whole, tempfile.TemporaryFile() as filtered:
                async with engine_api.open_archive(docker, source["Id"], path) as archive:
                    async for block in archive.content.iter_chunked(_BLOCK_BYTES):
                        await asyncio.to_thread(whole.write, block)
                        on_progress()

                await asyncio.to_thread(_filter_archive, whole, filtered, parent, wanted)
                await engine_api.extract_archive(docker, target_id, str(parent), _read(filtered, on_progress))
        except (OSError, tarfile.TarError) as error:
            raise BackendError(f"cannot copy {path} to a new container: {error}") from error

    # A program may save these files again as it starts, and they must still count as data.
    places = sorted({f"{file.directory or file.path}\0" for file in files})
    await write_marker(docker, target_id, COPY_MARKER, os.fsencode("".join(places)))


def _select_data(files: Collection[WrittenFile], changed: Iterable[str]) -> set[str]:
    """Return the paths of `files`, of what belongs with them, and of their parents."""
    wanted = {f"{file.path}{suffix}" for file in files for suffix in ("", *JOURNAL_SUFFIXES)}

    # A database may keep its latest writes in a file that looks like a log.
    directories = {file.directory for file in files}
    for path in map(PurePath, changed):
        directory = next((parent for parent in path.parents if parent in directories), None)
        if directory is not None and path.suffix != ".pid":
            is_cached = any(map(is_cache_directory, path.relative_to(directory).parts))
            wanted.update(() if is_cached else [str(path)])

    return wanted | {str(parent) for path in wanted for parent in PurePath(path).parents}


def _filter_archive(whole: IO[bytes], filtered: IO[bytes], parent: PurePath, wanted: Collection[str]) -> None:
    whole.seek(0)
    with (
        tarfile.open(fileobj=whole, mode="r:") as source,
        tarfile.open(fileobj=filtered, mode="w:") as target,
    ):
        for member in source:
            if str(parent / member.name) in wanted:
                target.addfile(member, source.extractfile(member) if member.isfile() else None)
    filtered.seek(0)


async def _read(file: IO[bytes], on_progress: Callable[[], None]) -> AsyncIterator[bytes]:
    while block := await asyncio.to_thread(file.read, _BLOCK_BYTES):
        on_progress()
        yield block
