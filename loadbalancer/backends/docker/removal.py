"""Lists the Docker objects and the files of a fleet of containers, for `loadbalancer destroy`."""

import math
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from aiodocker import Docker

from loadbalancer.api.defaults import UNNAMED_IMAGE_REPOSITORY
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.client import (
    CALL_TIMEOUT_SECONDS,
    connect,
    engine_call,
    ignore_not_found,
    remove_container,
)
from loadbalancer.backends.docker.containers.config import LABEL_FLEET
from loadbalancer.backends.docker.containers.names import KEPT_MARKER, LEFT_MARKER, STOPPED_MARKER, has_marker
from loadbalancer.backends.docker.images.pulled import PULLED_REPOSITORY
from loadbalancer.backends.docker.images.resolver import RETAINED_REPOSITORY, get_tags, untag_image
from loadbalancer.backends.docker.state.copy import STATE_COPY_FOLDER
from loadbalancer.backends.docker.state.leader_lock import LeaderLock
from loadbalancer.backends.docker.state.store import LABEL_DOCUMENT
from loadbalancer.backends.docker.state.volume_leader_lock import open_volume_lock
from loadbalancer.backends.docker.volumes.compose_names import LABEL_PROJECT, LABEL_USES
from loadbalancer.backends.fleet_parts import (
    FleetPart,
    belongs_to,
    list_generated_token,
    list_static_caches,
    make_file_part,
    make_running_error,
)
from loadbalancer.migrations.state_records import RECORD_LABELS

LISTING_TIMEOUT_SECONDS = 120.0
"""The containerd image store measures each image that it lists, which is slow on a busy engine."""

_FLEET_LABELS = (LABEL_FLEET, LABEL_DOCUMENT, *RECORD_LABELS)
"""The labels whose value is a fleet name. The volumes with an application's data have none of them."""

_IMAGE_NAME = re.compile(
    rf"(?:{RETAINED_REPOSITORY}|{UNNAMED_IMAGE_REPOSITORY}|{PULLED_REPOSITORY}):(.+)-[0-9a-f]{{12}}"
)


@asynccontextmanager
async def find_docker_parts(
    folder: Path, fleet: str, grace: float, *, keep_markers: bool = False
) -> AsyncIterator[list[FleetPart]]:
    """Yield the parts of the fleet in the order of their removal.

    Args:
        folder: The state directory.
        grace: Seconds between the stop signal and SIGKILL.
        keep_markers: Whether to keep the marker volumes of `compose_names`, which a project's fleets share.

    Raises:
        BackendError: A load balancer is running, or the engine is unreachable.
    """
    lock, _ = await open_volume_lock(fleet, in_container=False, port=0, key="")
    await check_no_leader(lock, fleet)
    async with connect() as docker:
        async with engine_call("list the objects of the fleet", LISTING_TIMEOUT_SECONDS):
            parts = await _list_containers(docker, fleet, grace)
            parts += await list_local_parts(docker, folder, fleet, keep_markers=keep_markers)
        yield parts


async def check_no_leader(lock: LeaderLock, fleet: str) -> None:
    """Raise `BackendError` if the holder of `lock` may be running. Close the lock in any case."""
    try:
        if (holder := await lock.get_holder()) is not None and await lock.is_alive(holder):
            raise make_running_error(fleet, str(holder))
    finally:
        await lock.close()


def has_fleet_label(labels: Mapping[str, str] | None, fleet: str) -> bool:
    return any(belongs_to((labels or {}).get(label, ""), fleet) for label in _FLEET_LABELS)


def make_engine_part(
    description: str, remove: Callable[[], Awaitable[object]], timeout: float = CALL_TIMEOUT_SECONDS
) -> FleetPart:
    """Return the part for an object of the engine. It is no error if the object is gone already."""

    async def remove_if_present() -> None:
        async with engine_call(f"remove {description}", timeout):
            with ignore_not_found():
                await remove()

    return FleetPart(description, remove_if_present)


async def list_local_parts(
    docker: Docker, folder: Path, fleet: str, *, keep_markers: bool = False
) -> list[FleetPart]:
    """Return the fleet's networks, state volumes, image tags and files. May raise `DockerError`."""
    parts = [
        make_engine_part(
            f"network {network['Name']}", partial(engine_api.remove_network, docker, network["Id"])
        )
        for network in await engine_api.list_networks(docker)
        if has_fleet_label(network["Labels"], fleet)
    ]
    for volume in await engine_api.list_volumes(docker):
        labels = volume["Labels"]
        is_marker = LABEL_USES in labels and labels.get(LABEL_PROJECT) == fleet
        if has_fleet_label(labels, fleet) or (is_marker and not keep_markers):
            parts.append(
                make_engine_part(
                    f"volume {volume['Name']}", partial(engine_api.remove_volume, docker, volume["Name"])
                )
            )
    for image in await engine_api.list_images(docker, filters={"reference": ["loadbalancer-*"]}):
        parts.extend(
            make_engine_part(f"image tag {name}", partial(untag_image, docker, name))
            for name in get_tags(image)
            if (match := _IMAGE_NAME.fullmatch(name)) and belongs_to(match[1], fleet)
        )
    stored = sorted(
        path for kind in ("logs", "folders", STATE_COPY_FOLDER) for path in (folder / kind).glob("*")
    )
    files = [path for path in stored if belongs_to(path.name, fleet)]
    parts += map(make_file_part, files)
    return [*parts, *list_static_caches(folder, fleet, None), *list_generated_token(folder, fleet)]


def make_container_part(docker: Docker, container_id: str, name: str, grace: float) -> FleetPart:
    """Return the part for a container, which gets `grace` seconds to stop."""

    async def remove() -> None:
        container = docker.containers.container(container_id)
        await container.stop(t=math.ceil(grace))
        await remove_container(docker, container_id, keep_volumes=True)  # They may hold data.

    description = f"container {name.removeprefix('/')}"
    if has_marker(name, container_id, KEPT_MARKER):
        description += ", with the data that it has outside its volumes"
    elif has_marker(name, container_id, STOPPED_MARKER, LEFT_MARKER):
        description += ", with any data that it has outside its volumes"
    return make_engine_part(description, remove, grace + CALL_TIMEOUT_SECONDS)


async def _list_containers(docker: Docker, fleet: str, grace: float) -> list[FleetPart]:
    return [
        make_container_part(docker, container["Id"], container["Names"][0], grace)
        for container in await engine_api.list_containers(docker, all=True)
        if has_fleet_label(container["Labels"], fleet)
    ]
