"""Decides which images of a Swarm service a backup contains, and finds its volumes, secrets and configs."""

from collections.abc import Sequence
from typing import Any

from aiodocker import Docker

from loadbalancer.artifacts.backup.format import ExternalData
from loadbalancer.backends.docker.backup_driver import EngineBackupDriver
from loadbalancer.backends.docker.client import ignore_not_found
from loadbalancer.backends.docker.images.resolver import get_image_id
from loadbalancer.backends.docker.volumes.data_container import has_volume
from loadbalancer.backends.swarm.client import swarm_call
from loadbalancer.backends.swarm.image_distribution import ImageDistributor
from loadbalancer.backends.swarm.local_volumes import LocalVolumes
from loadbalancer.config.image_record import ImageOrigin
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.config.values.mounts import list_data_mounts
from loadbalancer.fleet.model.backup_driver import DataLookup
from loadbalancer.fleet.model.instance import ReplicaIdentity


class SwarmBackupDriver(EngineBackupDriver):
    """The driver of the Swarm backend. It reaches only the volumes on the load balancer's own node."""

    def __init__(
        self,
        docker: Docker,
        images: ImageDistributor,
        volumes: LocalVolumes,
        own_details: dict[str, Any] | None = None,
    ) -> None:
        super().__init__(docker, own_details)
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
        if data.kind == "path":  # It belongs to a node that may not be known yet.
            return DataLookup(data.location, exists=None)
        if data.kind == "volume":
            if await self._volumes.list_nodes(data.location) - {await self._find_own_node()}:
                return DataLookup(data.location, exists=None)
            return DataLookup(data.location, await has_volume(self._docker, data.location))

        objects = self._docker.secrets if data.kind == "secret" else self._docker.configs
        async with swarm_call(f"find the {data.kind} '{data.name}'"):
            with ignore_not_found():
                await objects.inspect(data.name)
                return DataLookup(data.location, exists=True)
        return DataLookup(data.location, exists=False)

    async def prepare_start(self, version: ServiceVersion, data: Sequence[ExternalData]) -> None:
        """Also lead the first replica to this node, if it has the service's volumes."""
        await super().prepare_start(version, data)

        targets = {mount.source: mount.target for mount in list_data_mounts(version.spec.volumes)}
        mounts = {}
        for volume in data:
            if volume.kind == "volume" and (await self.look_up(volume)).exists:
                mounts[volume.location] = targets.get(volume.name, volume.name)

        # The replicas do not exist yet. The first one follows the claim of a job, and then replaces it.
        if mounts:
            node = await self._find_own_node()
            async with swarm_call("record the node of the volumes"):
                await self._volumes.claim(ReplicaIdentity("", 0), node, mounts)

    async def _find_own_node(self) -> str:
        async with swarm_call("find the load balancer's node"):
            return str((await self._docker.system.info())["Swarm"]["NodeID"])
