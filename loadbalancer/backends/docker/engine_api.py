"""The calls of the Docker Engine API for which aiodocker has no method, or none with a typed reply.

A function uses aiodocker's public method if that sends the request that is needed. Only this module and
`client` may use aiodocker's private parts, which `tools/lint/aiodocker_privates.py` checks. A public method
whose reply is not read, such as `DockerContainer.start`, needs no function here.

Every call may raise `DockerError` and has no timeout, so make it inside `client.engine_call`.

The calls are functions that take any aiodocker client, so that no signature depends on a subclass.
"""

import asyncio
import base64
import json
from collections.abc import AsyncGenerator, AsyncIterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import PurePath
from typing import cast
from urllib.parse import urlencode

from aiodocker import Docker
from aiodocker.containers import DockerContainer
from aiodocker.networks import DockerNetwork
from aiodocker.stream import Stream
from aiodocker.types import JSONObject
from aiodocker.volumes import DockerVolume
from aiohttp import ClientConnectionError, ClientResponse

from loadbalancer.backends.docker.engine_types import (
    ContainerDetails,
    ContainerRequest,
    ContainerStats,
    ContainerSummary,
    DistributionDetails,
    FileChange,
    ImageDetails,
    ImageSummary,
    NetworkDetails,
    PathStatus,
    PullProgress,
    RegistryPlatform,
    SwarmObject,
    VolumeDetails,
    VolumeRequest,
)

Filters = Mapping[str, list[str]]
"""The conditions of a listing, such as `{"label": ["NAME=VALUE"]}`."""

StreamedResponse = AbstractAsyncContextManager[ClientResponse]
"""Sends a request on entry, and yields the response before its body has been read."""

_TAR_HEADERS = {"Content-Type": "application/x-tar"}


async def ping(docker: Docker) -> None:
    async with docker._query("_ping", versioned_api=False):
        pass


def close_response(response: ClientResponse) -> None:
    """Close a response, so that a read of its body raises `ClientConnectionError`."""
    # aiohttp would raise one exception object for all responses. Its traceback grows with each interrupted
    # read, and keeps those frames and their data for ever.
    if response.content.exception() is None:
        response.content.set_exception(ClientConnectionError("Connection closed"))
    response.close()


# Containers


async def create_container(
    docker: Docker, config: ContainerRequest, name: str | None = None
) -> DockerContainer:
    return await docker.containers.create(cast(JSONObject, config), name=name)


async def inspect_container(docker: Docker, name_or_id: str) -> ContainerDetails:
    return await read_details(docker.containers.container(name_or_id))


async def read_details(container: DockerContainer) -> ContainerDetails:
    """Like `inspect_container`, for a caller that has aiodocker's object."""
    return cast(ContainerDetails, await container.show())


async def list_containers(
    docker: Docker, *, all: bool = False, filters: Filters | None = None
) -> list[ContainerSummary]:
    """Return the running containers, or with `all` the stopped ones too, newest first."""
    params: dict[str, object] = {"all": True} if all else {}
    if filters is not None:
        params["filters"] = filters

    # aiodocker wraps each entry in an object that gives out only single, untyped fields.
    containers = await docker.containers.list(**params)
    return [cast(ContainerSummary, container._container) for container in containers]


async def list_processes(docker: Docker, container_id: str, columns: str) -> list[list[str]]:
    """Return a row for each process of a container. `columns` is a format of `ps`, such as `pid,stat`."""
    table = await docker.containers.container(container_id).top(ps_args=f"-o {columns}")
    return table.get("Processes") or []


async def read_stats(docker: Docker, container_id: str) -> ContainerStats:
    # Without `one-shot`, which aiodocker cannot send, the engine waits a second for a second sample.
    params = {"stream": "false", "one-shot": "true"}
    stats = await docker._query_json(f"containers/{container_id}/stats", params=params)
    return cast(ContainerStats, stats or {})


def open_logs(docker: Docker, path: str, params: Mapping[str, str]) -> StreamedResponse:
    """Request the undecoded frames of a log. `path` is `containers/ID/logs` or `tasks/ID/logs`."""
    return docker._query(path, params=params)


def get_transport(stream: Stream) -> asyncio.Transport | None:
    """Return the connection of an attached stream, or None if it is not open."""
    response = stream._resp
    return response.connection.transport if response and response.connection else None


# The files of a container. aiodocker's `get_archive` would hold a whole archive in memory.


async def list_file_changes(docker: Docker, container_id: str) -> list[FileChange]:
    return await docker._query_json(f"containers/{container_id}/changes") or []


async def stat_path(docker: Docker, container_id: str, path: str | PurePath) -> PathStatus:
    # Only the header is read. HEAD would do, but aiodocker fails on an error response without a body.
    async with docker._query(f"containers/{container_id}/archive", params={"path": str(path)}) as response:
        return parse_path_status(response.headers)


def parse_path_status(headers: Mapping[str, str]) -> PathStatus:
    """Return the mode and the link target of a path, given the response headers of its archive."""
    return cast(PathStatus, json.loads(base64.b64decode(headers["X-Docker-Container-Path-Stat"])))


def open_archive(docker: Docker, container_id: str, path: str | PurePath) -> StreamedResponse:
    """Request a file or a directory as an uncompressed tar archive."""
    return docker._query(
        f"containers/{container_id}/archive",
        params={"path": str(path)},
        headers={"Accept-Encoding": "identity"},
    )


async def extract_archive(
    docker: Docker, container_id: str, directory: str, archive: AsyncIterable[bytes]
) -> None:
    """Unpack a tar archive in a container. aiodocker's `put_archive` would declare it as JSON."""
    path = f"containers/{container_id}/archive"
    async with docker._query(path, "PUT", params={"path": directory}, headers=_TAR_HEADERS, data=archive):
        pass


# Images


async def inspect_image(docker: Docker, name_or_id: str) -> ImageDetails:
    return cast(ImageDetails, await docker.images.inspect(name_or_id))


async def list_images(
    docker: Docker, *, all: bool = False, filters: Filters | None = None
) -> list[ImageSummary]:
    """Return the engine's images, with `all` including the intermediate ones of builds."""
    return await docker.images.list(all=all, filters=filters)


async def pull_image(
    docker: Docker, name: str, auth_headers: Mapping[str, str]
) -> AsyncGenerator[PullProgress]:
    """Pull an image, and yield the engine's messages, which may report a failure.

    aiodocker would label the login for `acme/shop` with the registry `acme`, and the containerd image store
    would then ignore it.
    """
    # Without a tag or a digest, the engine would pull all tags.
    reference = name if ":" in name.rpartition("/")[2] else f"{name}:latest"

    request = docker._query("images/create", "POST", params={"fromImage": reference}, headers=auth_headers)
    async with request as response:
        async for line in response.content:
            yield json.loads(line)


async def inspect_distribution(
    docker: Docker, reference: str, auth_headers: Mapping[str, str]
) -> DistributionDetails:
    """Let the engine ask a registry about an image."""
    details = await docker._query_json(f"distribution/{reference}/json", headers=auth_headers)
    return cast(DistributionDetails, details)


def export_image(docker: Docker, image_id: str, platform: RegistryPlatform | None = None) -> StreamedResponse:
    """Request the archive that `docker save` writes, for one platform or for all."""
    params = {"platform": json.dumps(platform)} if platform else None
    return docker._query(f"images/{image_id}/get", params=params)


def export_images(docker: Docker, image_ids: Sequence[str]) -> StreamedResponse:
    """Request one archive of several images, in which they share their layers."""
    query = urlencode({"names": image_ids}, doseq=True)
    return docker._query(f"images/get?{query}")


async def load_images(docker: Docker, archive: AsyncIterable[bytes]) -> list[str]:
    """Send an archive as `docker load` does. Return the lines of the reply, which may report a failure."""
    request = docker._query("images/load", "POST", params={"quiet": "1"}, headers=_TAR_HEADERS, data=archive)
    async with request as response:
        return (await response.text()).splitlines()


# Volumes. This part of aiodocker has no annotations.


async def create_volume(docker: Docker, config: VolumeRequest) -> None:
    """Create a volume. If the name is taken, the engine reports success, and changes nothing."""
    await docker.volumes.create(config)  # type: ignore[no-untyped-call]


async def inspect_volume(docker: Docker, name: str) -> VolumeDetails:
    return _replace_null_labels(await DockerVolume(docker, name).show())  # type: ignore[no-untyped-call]


async def list_volumes(docker: Docker, *, filters: Filters | None = None) -> list[VolumeDetails]:
    listed = await docker.volumes.list(filters=filters)  # type: ignore[no-untyped-call]
    return [_replace_null_labels(volume) for volume in listed["Volumes"] or ()]


async def remove_volume(docker: Docker, name: str) -> None:
    await DockerVolume(docker, name).delete()  # type: ignore[no-untyped-call]


def _replace_null_labels(volume: VolumeDetails) -> VolumeDetails:
    return {**volume, "Labels": volume.get("Labels") or {}}


# Networks


async def inspect_network(docker: Docker, name_or_id: str) -> NetworkDetails:
    network = DockerNetwork(docker, name_or_id)  # type: ignore[no-untyped-call]
    return cast(NetworkDetails, await network.show())


async def list_networks(docker: Docker, *, filters: Filters | None = None) -> list[NetworkDetails]:
    return cast(list[NetworkDetails], await docker.networks.list(filters=filters))


async def remove_network(docker: Docker, network_id: str) -> None:
    await DockerNetwork(docker, network_id).delete()  # type: ignore[no-untyped-call]


# Swarm objects. aiodocker builds a spec from arguments, which cover only some of its fields.


async def create_service(docker: Docker, spec: Mapping[str, object], auth_headers: Mapping[str, str]) -> str:
    """Create a Swarm service, and return its ID."""
    created = await docker._query_json("services/create", "POST", data=spec, headers=auth_headers)
    return str(created["ID"])


async def list_service_images(docker: Docker) -> list[str]:
    """Return the image reference of each Swarm service. Only a manager has that list."""
    tasks = [service["Spec"].get("TaskTemplate", {}) for service in await docker.services.list()]
    return [task["ContainerSpec"]["Image"] for task in tasks if "ContainerSpec" in task]


async def inspect_swarm_object(docker: Docker, path: str) -> SwarmObject:
    """Return the object at a path such as `nodes/ID` or `configs/NAME`."""
    return cast(SwarmObject, await docker._query_json(path))


async def update_swarm_object(
    docker: Docker,
    path: str,
    version: int,
    spec: Mapping[str, object],
    auth_headers: Mapping[str, str] | None = None,
) -> None:
    """Replace the whole spec of an object. The manager refuses if `version` is no longer the current one."""
    params = {"version": version}
    await docker._query_json(f"{path}/update", "POST", params=params, data=spec, headers=auth_headers)
