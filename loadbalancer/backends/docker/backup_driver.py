"""Exports the images of a service for a backup, and finds and mounts its volumes."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack

from aiodocker import Docker
from aiodocker.exceptions import DockerError

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.backup.data_stream import DataTool
from loadbalancer.artifacts.backup.format import ExternalData
from loadbalancer.artifacts.disk import READ_BLOCK_BYTES
from loadbalancer.backends.docker import compose_labels, engine_api
from loadbalancer.backends.docker.client import engine_call
from loadbalancer.backends.docker.engine_types import ContainerDetails, RegistryPlatform
from loadbalancer.backends.docker.images.resolver import describe_removed_image, get_image_id, tag_image
from loadbalancer.backends.docker.volumes.anonymous import AnonymousVolumes
from loadbalancer.backends.docker.volumes.compose_names import ComposeVolumeResolver
from loadbalancer.backends.docker.volumes.data_container import (
    LABEL_DATA_TOOL,
    run_container_tool,
)
from loadbalancer.backends.docker.volumes.named import volume_exists
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.config.values.mounts import list_data_mounts
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.backup_driver import BackupDriver, DataLookup, look_up_path
from loadbalancer.fleet.model.identity import ReplicaIdentity

EXPORT_IDLE_TIMEOUT_SECONDS = 1800.0
"""The classic image store copies a whole image to disk before it sends the first byte."""


class EngineBackupDriver(BackupDriver):
    """What the drivers of the Docker and Swarm backends share.

    Args:
        own_details: The inspect data of the load balancer's container, or None if it runs in none.
    """

    def __init__(self, docker: Docker, own_details: ContainerDetails | None = None) -> None:
        self._docker = docker
        self._own_details = own_details

    async def needs_image(self, version: ServiceVersion) -> bool:
        if version.image_id is None:
            return False
        if await get_image_id(self._docker, version.image_id) is None:
            raise BackendError(describe_removed_image(version), code=ErrorCode.IMAGE_NOT_FOUND)
        return True

    async def export_image(self, image_id: str) -> AsyncGenerator[bytes]:
        async with AsyncExitStack() as stack:
            async with engine_call("export the image", timeout=EXPORT_IDLE_TIMEOUT_SECONDS):
                details = await engine_api.inspect_image(self._docker, image_id)
                # The containerd store knows the other platforms of a pulled image, but lacks their layers.
                platform = RegistryPlatform(os=details["Os"], architecture=details["Architecture"])
                try:
                    request = engine_api.export_image(self._docker, image_id, platform)
                    response = await stack.enter_async_context(request)
                except DockerError:
                    request = engine_api.export_image(self._docker, image_id)
                    response = await stack.enter_async_context(request)
            while True:
                async with engine_call("export the image", timeout=EXPORT_IDLE_TIMEOUT_SECONDS):
                    block = await response.content.read(READ_BLOCK_BYTES)
                if not block:
                    return
                yield block

    async def list_data(self, spec: ServiceSpec) -> list[ExternalData]:
        sources = (mount.source for mount in list_data_mounts(spec.volumes) if mount.source)
        return [
            ExternalData(kind="path" if source.startswith("/") else "volume", name=source, location=source)
            for source in sources
        ]

    async def is_in_use(self, location: str) -> bool:
        async with engine_call(f"find the containers that mount the volume '{location}'"):
            containers = await engine_api.list_containers(self._docker, filters={"volume": [location]})
        return any(LABEL_DATA_TOOL not in container["Labels"] for container in containers)

    def run_data_tool(self, locations: Sequence[str]) -> AbstractAsyncContextManager[DataTool]:
        own_image = self._own_details["Image"] if self._own_details else ""
        return run_container_tool(self._docker, locations, own_image)

    async def prepare_start(self, version: ServiceVersion, data: Sequence[ExternalData]) -> None:
        """Give the image its configured name, so that the next `up` finds it. A name in use is not moved."""
        name = version.spec.image
        if version.image_id is None or "@" in name or await get_image_id(self._docker, name):
            return
        if await get_image_id(self._docker, version.image_id):
            await tag_image(self._docker, version.image_id, name)


class DockerBackupDriver(EngineBackupDriver):
    """The driver of the Docker backend. A load balancer `in_container` cannot see the host's paths."""

    def __init__(
        self,
        docker: Docker,
        volumes: ComposeVolumeResolver,
        anonymous_volumes: AnonymousVolumes,
        *,
        in_container: bool,
        own_details: ContainerDetails | None = None,
    ) -> None:
        super().__init__(docker, own_details)
        self._volumes = volumes
        self._anonymous_volumes = anonymous_volumes
        self._in_container = in_container

    async def list_data(self, spec: ServiceSpec) -> list[ExternalData]:
        listed = [
            data.model_copy(update={"location": await self._volumes.predict_source(data.name)})
            for data in await super().list_data(spec)
        ]
        async with engine_call("list the volumes"):
            mounts_by_replica = await self._anonymous_volumes.list_mounts()
        for identity, mounts in mounts_by_replica.items():
            replica = (identity.process, identity.number)
            listed += (
                ExternalData(kind="anonymous volume", name=target, location=volume, replica=replica)
                for target, volume in mounts.items()
            )
        return listed

    async def look_up(self, data: ExternalData) -> DataLookup:
        if data.kind == "path":
            if self._in_container:
                return DataLookup(data.location, exists=None)
            return await asyncio.to_thread(look_up_path, data.location)
        volume = await self._volumes.predict_source(data.name) if data.kind == "volume" else data.location
        return DataLookup(volume, await volume_exists(self._docker, volume))

    async def list_compose_projects(self) -> list[str]:
        label = compose_labels.LABEL_PROJECT
        async with engine_call("list the Compose projects"):
            containers = await engine_api.list_containers(
                self._docker, filters={"label": [compose_labels.LABEL_ONE_OFF]}
            )

        # An image that Compose has built passes the project's label on, but only Compose sets the other one.
        projects = {container["Labels"].get(label, "") for container in containers}
        own = self._own_details["Config"]["Labels"].get(label, "") if self._own_details else ""
        return sorted(projects - {"", own})

    async def prepare_start(self, version: ServiceVersion, data: Sequence[ExternalData]) -> None:
        """Also give each replica its anonymous volumes back."""
        await super().prepare_start(version, data)
        mounts_by_replica: defaultdict[tuple[str, int], dict[str, str]] = defaultdict(dict)
        for volume in data:
            if volume.replica is not None:
                mounts_by_replica[volume.replica][volume.name] = volume.location
        async with engine_call("record the anonymous volumes"):
            for (process, number), mounts in mounts_by_replica.items():
                await self._anonymous_volumes.assign(ReplicaIdentity("", number, process), mounts)
