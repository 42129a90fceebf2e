"""Lets an earlier program find the files that a user has moved from among its code into a volume.

The script of `plan.checks.move_script` leaves links in the old place, but they end with their container.
After a failed deployment or a rollback, the program would create an empty database there. So the script
also records the files in the volume, and each new container of an image from before the move gets the links.
"""

import io
import tarfile
from collections.abc import AsyncIterator, Iterable
from pathlib import PurePath

from aiodocker import Docker

from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.engine_types import ContainerDetails
from loadbalancer.backends.docker.volumes.written_files import (
    DIRECTORY_ARCHIVE_BYTES,
    EngineReader,
    list_members,
)
from loadbalancer.fleet.model.container_data import MOVE_DIRECTORY, MOVE_RECORD


async def link_moved_files(docker: Docker, details: ContainerDetails) -> None:
    """Create the links in a container that has not started yet. Call this in an `engine_call`."""
    reader = EngineReader(docker, details["Id"])
    for mount in details["Mounts"]:
        directory = PurePath(mount["Destination"])
        if directory.name != MOVE_DIRECTORY:
            continue

        archive = await reader.read_archive(directory / MOVE_RECORD, DIRECTORY_ARCHIVE_BYTES)
        if archive and (
            names := select_moved(archive, directory, await reader.read_image_time(details["Image"]))
        ):
            await engine_api.extract_archive(docker, details["Id"], str(directory.parent), _pack_links(names))


def select_moved(archive: bytes, directory: PurePath, image_time: float) -> list[str]:
    """Return the names of the files in `directory` that an image expects beside it, given the archive of the
    record and the Unix time of the image's build.
    """
    # Only a link counts, because a visitor may be able to upload a file of any name.
    links = (member for member in list_members(archive) if member.issym() and member.mtime >= image_time)

    # Another service may mount the same volume elsewhere, and has never had these files among its code.
    paths = (PurePath(link.linkname) for link in links)
    return [path.name for path in paths if path.parent == directory]


async def _pack_links(names: Iterable[str]) -> AsyncIterator[bytes]:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name in names:
            link = tarfile.TarInfo(name)
            link.type, link.linkname = tarfile.SYMTYPE, f"{MOVE_DIRECTORY}/{name}"
            archive.addfile(link)
    yield buffer.getvalue()
