"""Decides which images of a Swarm service a backup contains, and finds its volumes, secrets and configs."""

from aiodocker import Docker

from loadbalancer.artifacts.backup.format import ExternalData
from loadbalancer.backends.docker.backup_driver import EngineBackupDriver
from loadbalancer.backends.docker.client import ignore_not_found
from loadbalancer.backends.docker.images.resolver import get_image_id
from loadbalancer.backends.swarm.client import swarm_call
from loadbalancer.backends.swarm.image_distribution import ImageDistributor
from loadbalancer.backends.swarm.local_volumes import LocalVolumes
from loadbalancer.config.image_record import ImageOrigin
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.backup_driver import DataLookup


class SwarmBackupDriver(EngineBackupDriver):
    """The driver of the Swarm backend."""

    def __init__(self, docker: Docker, images: ImageDistributor, volumes: LocalVolumes) -> None:
        super().__init__(docker)
        self._images = images
        self._volumes = volumes

    async def needs_image(self, version: ServiceVersion) -> bool:
        """A version from a registry names its image by a digest, which every node can pull."""
        await self._images.prepare(version.image_id)
        if version.image_origin is None and version.image_id and not self._images.is_uploaded(version):
            # Releases before 1.2 did not record the origin, so a missing image may be in a registry.
            return await get_image_id(self._docker, version.image_id) is not None
        return version.image_origin is not ImageOrigin.PULLED and await super().needs_image(version)

    async def list_data(self, spec: ServiceSpec) -> list[ExternalData]:
        secrets = [reference.partition(":")[0] for reference in spec.secrets]
        configs = [reference.partition(":")[0] for reference in spec.configs]

        # In a Swarm, an anonymous volume has a name that is the same on every server.
        anonymous = await self._volumes.list_anonymous_volumes()

        return [
            *await super().list_data(spec),
            *(ExternalData(kind="volume", name=name, location=name) for name in anonymous),
            *(ExternalData(kind="secret", name=name, location=name) for name in secrets),
            *(ExternalData(kind="config", name=name, location=name) for name in configs),
        ]

    async def look_up(self, data: ExternalData) -> DataLookup:
        if data.kind not in ("secret", "config"):  # Volumes and paths belong to a node that is not known yet.
            return DataLookup(data.location, exists=None)
        objects = self._docker.secrets if data.kind == "secret" else self._docker.configs
        async with swarm_call(f"find the {data.kind} '{data.name}'"):
            with ignore_not_found():
                await objects.inspect(data.name)
                return DataLookup(data.location, exists=True)
        return DataLookup(data.location, exists=False)
