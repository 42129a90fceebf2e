"""Undoes or completes an unfinished copy into new volumes whose marker lists first copies.

The replicas may be gone, so those copies may be all that is left. See `migrations.volumes.read_first_copies`.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence

from aiodocker import Docker

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker.containers.config import (
    LABEL_HOSTNAME,
    get_labels,
)
from loadbalancer.backends.docker.containers.watcher import is_running
from loadbalancer.backends.docker.engine_types import ContainerDetails, VolumeDetails
from loadbalancer.backends.docker.images.resolver import get_image_id
from loadbalancer.backends.docker.volumes import salvage
from loadbalancer.backends.docker.volumes.directories import (
    find_sources,
)
from loadbalancer.backends.docker.volumes.named import (
    remove_volume,
)
from loadbalancer.backends.docker.volumes.seeding_labels import (
    LABEL_SEEDED_FLEET,
    LABEL_SEEDED_TARGET,
    build_labels,
)
from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.config.values.mounts import parse_mount
from loadbalancer.errors import BackendError
from loadbalancer.util.clock_and_random import wall_time


async def recover_copy(
    docker: Docker,
    marker: VolumeDetails,
    copies: Mapping[str, Mapping[str, str]],
    seeded: Sequence[VolumeDetails],
    versions: Sequence[ServiceVersion],
    replicas: Sequence[ContainerDetails],
    stop: Callable[[Sequence[ContainerDetails]], Awaitable[None]],
) -> bool:
    """Return True if the copy has been completed, and False if it has been undone.

    Args:
        copies: The first copies for each new volume, by hostname.
        seeded: The inspect data of the fleet's seeded volumes.
        versions: The saved versions. They have the mount points, which the marker lacks.
        stop: Stops the containers of replicas.
    """
    labels = marker["Labels"]
    created = {volume["Name"]: volume["Labels"] for volume in seeded if volume["Name"] in copies}

    running = {get_labels(details)[LABEL_HOSTNAME] for details in replicas if is_running(details)}
    if running and all(running.issuperset(by_hostname) for by_hostname in copies.values()):
        for volume in created:
            await remove_volume(docker, volume)
        for volume in copies:
            salvage.log_unused_copies(volume, copies[volume].values())
        return False

    mounts = [parse_mount(volume) for version in versions for volume in version.spec.volumes]
    targets = {mount.source: mount.target for mount in mounts}
    targets |= {volume: values[LABEL_SEEDED_TARGET] for volume, values in created.items()}

    images = [details["Image"] for details in replicas]
    images += [version.image_id for version in versions if version.image_id]
    image = await find_image(docker, images, marker["Name"])

    await stop(replicas)
    for volume in copies:
        # Without its mount point, the volume gets no labels, and waits for a version that names it.
        target = targets.get(volume)
        sources = await find_sources(docker, replicas, target) if target else []
        record = build_labels(labels[LABEL_SEEDED_FLEET], target, wall_time()) if target else {}
        await salvage.salvage_volume(docker, volume, record, copies[volume], sources, image)
    return True


async def find_image(docker: Docker, candidates: Sequence[str], marker: str) -> str:
    """Return one of the images that the engine has. It reaches a volume only through a container."""
    for candidate in candidates:
        if image := await get_image_id(docker, candidate):
            return image

    raise BackendError(
        "cannot complete an interrupted copy into a volume, because no image of the service is left; copy "
        f"the files from the volumes that `docker volume inspect {marker}` names, and remove that volume",
        code=ErrorCode.IMAGE_NOT_FOUND,
    )
