"""Decides which images of a Swarm service a backup contains, and finds its volumes, secrets and configs."""

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress

from aiodocker import Docker

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.backup.data_stream import DataTool
from loadbalancer.artifacts.backup.format import ExternalData
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.backup_driver import EngineBackupDriver
from loadbalancer.backends.docker.client import engine_call, ignore_not_found
from loadbalancer.backends.docker.engine_types import ContainerDetails
from loadbalancer.backends.docker.images.resolver import get_image_id
from loadbalancer.backends.docker.volumes.data_container import run_container_tool
from loadbalancer.backends.docker.volumes.named import volume_exists
from loadbalancer.backends.swarm import volume_records
from loadbalancer.backends.swarm.client import swarm_call
from loadbalancer.backends.swarm.image_distribution import ImageDistributor
from loadbalancer.backends.swarm.local_volumes import LocalVolumes
from loadbalancer.backends.swarm.peer_engines import DISCONNECTED_MESSAGE, NodeEngines, explain_unreachable
from loadbalancer.backends.swarm.placement import SwarmNode
from loadbalancer.backends.swarm.restore_placement import choose_volume_node
from loadbalancer.backends.swarm.volume_records import VolumeRecord
from loadbalancer.config.image_record import ImageOrigin
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.errors import BackendError, EngineUnavailableError
from loadbalancer.fleet.model.backup_driver import DataLookup, VolumeUser

LABEL_SERVICE_ID = "com.docker.swarm.service.id"
"""The label in which Swarm stores the service ID on a task's container."""

NO_NODE_PROBLEM = (
    "no node with a load balancer satisfies the service's `placement`; give a manager the labels that it "
    "names, or promote a node that has them"
)


class SwarmBackupDriver(EngineBackupDriver):
    """The driver of the Swarm backend. It reaches a volume through the engine of the volume's node."""

    def __init__(
        self,
        engines: NodeEngines,
        images: ImageDistributor,
        volumes: LocalVolumes,
        own_details: ContainerDetails | None = None,
    ) -> None:
        super().__init__(engines.own_docker, own_details)
        self._engines = engines
        self._images = images
        self._volumes = volumes

    async def needs_image(self, version: ServiceVersion) -> bool:
        """A version from a registry names its image by a digest, which every node can pull."""
        await self._images.prepare(version.image_id)
        if version.image_origin is None and version.image_id and not self._images.is_uploaded(version):
            # The origin is unknown, so a missing image may be in a registry.
            return await get_image_id(self._docker, version.image_id) is not None
        return version.image_origin is not ImageOrigin.PULLED and await super().needs_image(version)

    async def list_data(self, spec: ServiceSpec) -> list[ExternalData]:
        secrets = [reference.partition(":")[0] for reference in spec.secrets]
        configs = [reference.partition(":")[0] for reference in spec.configs]

        # In a Swarm, an anonymous volume has a name that is the same on every server.
        anonymous = await self._volumes.list_anonymous_volumes()

        # A backup finds its archives by location, and a volume may have the name of a secret or a config.
        return [
            *await super().list_data(spec),
            *(ExternalData(kind="volume", name=name, location=name) for name in anonymous),
            *(ExternalData(kind="secret", name=name, location=f"secrets/{name}") for name in secrets),
            *(ExternalData(kind="config", name=name, location=f"configs/{name}") for name in configs),
        ]

    async def look_up(self, data: ExternalData) -> DataLookup:
        if data.kind == "path":  # It belongs to a node that may not be known yet.
            return DataLookup(data.location, exists=None)
        if data.kind == "volume":
            return await self._look_up_volume(data.location)

        objects = self._docker.secrets if data.kind == "secret" else self._docker.configs
        async with swarm_call(f"find the {data.kind} '{data.name}'"):
            with ignore_not_found():
                await objects.inspect(data.name)
                return DataLookup(data.location, exists=True)
        return DataLookup(data.location, exists=False)

    async def _look_up_volume(self, name: str) -> DataLookup:
        snapshot = await self._volumes.import_labels()
        copies = volume_records.select_copies(snapshot.volumes, name)
        if problem := self._explain_unreadable(copies, snapshot.nodes):
            return DataLookup(name, exists=None, problem=problem)

        if copies:
            node_id = copies[0].node_id
            return DataLookup(name, await volume_exists(self._get_engine(node_id), name), node=node_id)

        # A volume without a record is shared by all nodes, has been given up, or has had no replica yet.
        for node_id, docker in reversed(self._engines.by_node.items()):  # This node comes first.
            if await volume_exists(docker, name):
                return DataLookup(name, exists=True, node=node_id)
        return DataLookup(name, exists=False, node=self._engines.own_node_id)

    def _explain_unreadable(self, copies: Sequence[VolumeRecord], nodes: Mapping[str, SwarmNode]) -> str:
        """Return why the volume with these records cannot be read and what to do, or an empty string."""
        if not copies:
            return ""
        if len(copies) > 1:
            return "; ".join(volume_records.describe_copies(copies, nodes))

        if copies[0].node_id in self._engines.by_node:
            return ""

        node = nodes.get(copies[0].node_id)
        if node is None or node.state == "down" or node.availability == "drain":
            return volume_records.describe_unavailable(copies, nodes)
        return f"its node {node.name} is out of reach: {explain_unreachable(node)}"

    async def is_in_use(self, location: str) -> bool:
        lookup = await self._look_up_volume(location)
        if not lookup.exists:
            return False
        return await EngineBackupDriver(self._get_engine(lookup.node)).is_in_use(location)

    @asynccontextmanager
    async def run_data_tool(self, locations: Sequence[str]) -> AsyncIterator[DataTool]:
        """Run the tool on the node of the volumes. Those that it creates are then on that node too."""
        snapshot = await self._volumes.import_labels()
        records = volume_records.select_needed(snapshot.volumes, locations, user="")
        if len({record.node_id for record in records}) > 1:
            places = volume_records.describe_places(records, snapshot.nodes)
            raise BackendError(
                f"cannot copy the data of several nodes at once: {places}",
                code=ErrorCode.UNSUPPORTED_BY_BACKEND,
            )

        node_id = records[0].node_id if records else (await self._look_up_volume(locations[0])).node
        docker = self._get_engine(node_id)
        try:
            async with run_container_tool(docker, locations, await self._find_own_image(docker)) as tool:
                yield tool
        finally:
            with suppress(BackendError):  # The node is out of reach, and may still have the volumes.
                await self._remove_unused_records(docker, records)

    async def _remove_unused_records(self, docker: Docker, records: Sequence[VolumeRecord]) -> None:
        """Undo `record_location` for the volumes that a failed restore has removed again."""
        for record in records:
            if not record.users and not await volume_exists(docker, record.source):
                async with swarm_call("remove the record of a volume"):
                    with ignore_not_found():
                        await self._docker.configs.delete(record.config_name)

    async def place_volumes(self, users: Sequence[VolumeUser]) -> dict[str, DataLookup]:
        """Choose nodes that have a load balancer, and that satisfy the `placement` of the volumes' users."""
        snapshot = await self._volumes.import_labels()
        nodes = [node for node in snapshot.nodes.values() if node.id in self._engines.by_node]
        placed = {record.source: record.node_id for record in reversed(snapshot.volumes)}

        # A shared volume ties no replica to a node.
        local_users = []
        for user in users:
            async with swarm_call("inspect the volumes"):
                local = [name for name in user.volumes if not await self._volumes.is_shared(name)]
            local_users.append(VolumeUser(user.spec, local))
            for name in local:
                if name not in placed and (lookup := await self._look_up_volume(name)).exists:
                    placed[name] = lookup.node

        lookups = {}
        for name in sorted({name for user in local_users for name in user.volumes} - placed.keys()):
            node_id = choose_volume_node(name, local_users, placed, nodes)
            if node_id is None:
                lookups[name] = DataLookup(name, exists=None, problem=NO_NODE_PROBLEM)
            else:
                placed[name] = node_id
                lookups[name] = DataLookup(name, exists=False, node=node_id)
        return lookups

    async def record_location(self, lookup: DataLookup) -> None:
        async with swarm_call("record the node of the volumes"):
            if not await self._volumes.is_shared(lookup.location):
                await self._volumes.record(lookup.node, {lookup.location: ""})

    async def prepare_start(self, version: ServiceVersion, data: Sequence[ExternalData]) -> None:
        """Also lead the replicas to the volumes that have existed before the restore."""
        await super().prepare_start(version, data)
        for volume in data:
            if volume.kind == "volume" and (lookup := await self._look_up_volume(volume.location)).exists:
                await self.record_location(lookup)

    def _get_engine(self, node_id: str) -> Docker:
        if (docker := self._engines.by_node.get(node_id)) is None:
            raise EngineUnavailableError(f"cannot reach the node of the volumes: {DISCONNECTED_MESSAGE}")
        return docker

    async def _find_own_image(self, docker: Docker) -> str:
        """Return the image of the load balancer on a node, or an empty string if it has none there. Each node
        may have built its own.
        """
        if self._own_details is None:
            return ""
        if docker is self._docker:
            return str(self._own_details["Image"])

        service_id = self._own_details["Config"]["Labels"].get(LABEL_SERVICE_ID, "")
        async with engine_call("find the load balancer's image"):
            containers = await engine_api.list_containers(
                docker, filters={"label": [f"{LABEL_SERVICE_ID}={service_id}"]}
            )
        return str(containers[0]["ImageID"]) if containers else ""
