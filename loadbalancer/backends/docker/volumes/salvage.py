"""Completes an interrupted copy into a new volume after its replicas have died, and may have been removed.

Nothing that is found here is deleted.
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import AsyncExitStack

import structlog
from aiodocker import Docker

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker.volumes.directories import (
    Directory,
    copy_directory,
    copy_to_separate_volume,
    merge_directories,
    open_volume,
)
from loadbalancer.backends.docker.volumes.named import create_volume, remove_volume, volume_exists
from loadbalancer.util.clock_and_random import new_token

log = structlog.get_logger(__name__)


async def salvage_volume(
    docker: Docker,
    volume: str,
    labels: Mapping[str, str],
    copies: Mapping[str, str],
    replicas: Sequence[Directory],
    image: str,
) -> None:
    """Fill a volume again with everything that is left of its files. May raise `BackendError`.

    Args:
        copies: Volumes with earlier copies of the replicas' directories, by hostname.
        replicas: The directories of the containers that still exist, which are newer than their copies.
        image: Any image that the engine has.
    """
    kept = [copy for copy in copies.values() if await volume_exists(docker, copy)]

    async with AsyncExitStack() as stack:
        ordered = list(replicas)
        for hostname, copy in copies.items():
            if copy in kept and all(replica.name != hostname for replica in replicas):
                ordered.append(await stack.enter_async_context(open_volume(docker, copy, image)))

        # The unfinished volume may have files that exist nowhere else, but also one that is cut off.
        if await volume_exists(docker, volume):
            unfinished = f"{volume}-interrupted-{new_token(4)}"
            await create_volume(docker, unfinished)
            async with open_volume(docker, volume, image) as directory:
                await copy_directory(docker, directory, unfinished)
            await remove_volume(docker, volume)

            kept.append(unfinished)
            ordered.append(await stack.enter_async_context(open_volume(docker, unfinished, image)))

        if not ordered:
            return
        await create_volume(docker, volume, labels)
        conflicting = await merge_directories(docker, ordered, volume)

    # The containers are about to be removed, so their files need a volume too.
    containers = [source for source in conflicting if source in replicas]
    kept += [await copy_to_separate_volume(docker, source, volume) for source in containers]

    log_unused_copies(volume, kept)


def log_unused_copies(volume: str, copies: Collection[str]) -> None:
    for copy in copies:
        log.warning(
            "volume is no longer used",
            code=LogCode.VOLUME_UNUSED,
            volume=copy,
            reason=f"it is left from an interrupted copy into the volume {volume}",
            remedy=f"if the service has all its files, run: docker volume rm {copy}",
        )
