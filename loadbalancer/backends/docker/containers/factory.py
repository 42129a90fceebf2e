"""Creates and names the container of an instance. `DockerBackend` starts and stops it."""

import json
import math
from dataclasses import dataclass

import structlog
from aiodocker import Docker
from aiodocker.containers import DockerContainer
from aiodocker.exceptions import DockerError

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker import engine_api, network
from loadbalancer.backends.docker.client import (
    CONFLICT,
    INTERNAL_ERROR,
    NOT_FOUND,
    engine_call,
    find_container,
    ignore_not_found,
    remove_container,
)
from loadbalancer.backends.docker.containers.config import (
    LABEL_FLEET,
    LABEL_JOB,
    build_container_config,
    build_endpoint,
    get_labels,
    parse_replica_identity,
)
from loadbalancer.backends.docker.containers.engine_defaults import EngineDefaultsDetector
from loadbalancer.backends.docker.containers.failed_start_cleanup import LABEL_START_ID
from loadbalancer.backends.docker.containers.log_limits import build_log_options
from loadbalancer.backends.docker.containers.names import FORMER_MARKER, NEXT_MARKER, candidate_names
from loadbalancer.backends.docker.containers.template_config import add_binds, build_compose_labels
from loadbalancer.backends.docker.containers.ulimits import raise_open_files
from loadbalancer.backends.docker.engine_types import ContainerDetails, ContainerRequest
from loadbalancer.backends.docker.images.resolver import describe_removed_image, read_image_config
from loadbalancer.backends.docker.images.sample import build_sample_labels
from loadbalancer.backends.docker.network import ReplicaNetworks
from loadbalancer.backends.docker.streams.job_streams import ContainerStreams, configure_attachment
from loadbalancer.backends.docker.volumes.anonymous import LABEL_SEEDED_MOUNTS, AnonymousVolumes
from loadbalancer.backends.docker.volumes.compose_names import ComposeVolumeResolver
from loadbalancer.backends.docker.volumes.moved_files import link_moved_files
from loadbalancer.backends.docker.volumes.seeding import DockerVolumeSeeder
from loadbalancer.config.values.mounts import parse_mount
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.shared_secret import FleetToken

log = structlog.get_logger(__name__)


@dataclass(slots=True, kw_only=True)
class ContainerFactory:
    """Creates the containers of one fleet.

    Args:
        service: The name of the service, or "" for the unnamed service.
        own_details: The inspect data of the load balancer's container, or None if it runs on the host.
        seeder: None in a Compose project, whose volumes are not seeded.
    """

    docker: Docker
    fleet: str
    service: str
    own_details: ContainerDetails | None
    networks: ReplicaNetworks
    defaults: EngineDefaultsDetector
    volumes: ComposeVolumeResolver
    anonymous_volumes: AnonymousVolumes
    seeder: DockerVolumeSeeder | None

    async def create(self, instance: Instance, start_id: str, token: FleetToken | None) -> DockerContainer:
        """Create an instance's container without starting it. The container is named after the replica's
        hostname; `containers.names` describes the alternatives if that name is taken.
        """
        hostname = instance.identity.hostname
        config = await self._build_config(instance, start_id, token)

        if instance.has_hostname:
            container = await self._create_with_hostname(config, instance)
            if container is not None:
                return container

        # The name is not free, usually because the container that this one replaces still has it. The new
        # container gets a temporary name, until `assign_hostname` renames it.
        instance.set_has_hostname(False)
        name = f"{hostname}{NEXT_MARKER}{start_id}"
        container = await self._create_with_name(name, config, instance)
        if container is None:
            raise BackendError(
                f"cannot start {hostname}: the container name {name} is already in use",
                code=ErrorCode.CONTAINER_NAME_IN_USE,
            )
        return container

    async def _create_with_name(
        self, name: str, config: ContainerRequest, instance: Instance
    ) -> DockerContainer | None:
        """Create a container, or return None if the name is taken."""
        try:
            return await engine_api.create_container(self.docker, config, name=name)
        except DockerError as error:
            if error.status == NOT_FOUND and "image" in error.message.lower():
                message = describe_removed_image(instance.version)
                raise BackendError(
                    f"cannot start {instance.identity.hostname}: {message}", code=ErrorCode.IMAGE_NOT_FOUND
                ) from None

            if error.status == CONFLICT:
                return None

            # Podman has no status of its own for a name that is taken.
            if error.status == INTERNAL_ERROR and await find_container(self.docker, name):
                return None
            raise

    async def _create_with_hostname(
        self, config: ContainerRequest, instance: Instance
    ) -> DockerContainer | None:
        """Create a container that is named after its replica, or return None if no such name is free."""
        hostname = instance.identity.hostname
        for name in candidate_names(hostname, self.fleet):
            container = await self._create_with_name(name, config, instance)
            if container is not None:
                if name != hostname:
                    log.info(
                        "container name taken",
                        code=LogCode.CONTAINER_NAME_IN_USE,
                        replica=hostname,
                        name=hostname,
                        instead=name,
                    )
                return container

            holder = await find_container(self.docker, name)
            if holder is None or self._belongs_to_fleet(holder):
                break  # The name belongs, or just belonged, to another container of this replica.
        return None

    async def prepare(self, instance: Instance, container: DockerContainer, *, is_alone: bool) -> None:
        """Record and link a new container's volumes, and connect its further networks and its streams.

        Args:
            is_alone: Whether the replica has no other instance. If it has one, the volumes of that instance
                still count as the replica's.
        """
        identity, spec = instance.identity, instance.version.spec
        details = await engine_api.read_details(container)
        if is_alone and not identity.is_job:
            await self.anonymous_volumes.record(instance, details)
        await link_moved_files(self.docker, details)

        for extra_network in spec.networks[1:]:
            endpoint = build_endpoint(identity, spec, self.service, extra_network)
            await network.connect_container(self.docker, extra_network, container.id, endpoint)

        if instance.attachment is not None:
            streams = ContainerStreams(container)
            instance.attachment.streams = streams
            await streams.open()

    async def rejoin_networks(self, instance: Instance, details: ContainerDetails) -> None:
        """Connect a stopped container to those of its networks that it has lost. A shutdown removes the
        fleet's own network, and the next one only has the same name.
        """
        spec = instance.version.spec
        further = [await network.find_network(self.docker, name) for name in spec.networks[1:]]
        for current in (await self.networks.get(spec), *further):
            joined = details["NetworkSettings"]["Networks"].get(current.name)
            if joined is not None:
                if joined["NetworkID"] in ("", current.id):
                    continue
                await network.disconnect_container(self.docker, current.name, details["Id"])

            endpoint = build_endpoint(instance.identity, spec, self.service, current.name)
            await network.connect_container(self.docker, current.name, details["Id"], endpoint)

    async def assign_hostname(self, instance: Instance) -> None:
        """Rename an instance's container to the replica's hostname. If the container being replaced still has
        that name, rename that one first.

        Both containers already have the hostname as their network alias, because the engine cannot move an
        alias without dropping connections.

        The new container is in rotation before it is renamed. Changing the rotation is one assignment in
        memory, whereas these calls may fail. If they do, the container has the wrong name for a while, but
        gets its requests.
        """
        hostname = instance.identity.hostname
        async with engine_call(f"rename {hostname}"):
            details = await find_container(self.docker, instance.id) if instance.anonymous_volumes else None
            if details:
                await self.anonymous_volumes.record(instance, details)

            for name in candidate_names(hostname, self.fleet):
                holder = await find_container(self.docker, name)
                if holder is not None and holder["Id"] == instance.id:
                    return

                if holder is not None and self._belongs_to_fleet(holder):
                    with ignore_not_found():
                        former = self.docker.containers.container(holder["Id"])
                        await former.rename(f"{name}{FORMER_MARKER}{holder['Id'][:12]}")
                    holder = None

                if holder is None:
                    with ignore_not_found():
                        await self.docker.containers.container(instance.id).rename(name)
                    return

    async def remove_failed_start(self, start_id: str) -> None:
        """Remove whatever container `create` has made for a start."""
        async with engine_call("clean up after a failed start"):
            created = await engine_api.list_containers(
                self.docker, all=True, filters={"label": [f"{LABEL_START_ID}={start_id}"]}
            )
        for container in created:
            is_replica = parse_replica_identity(container["Labels"]) is not None
            await remove_container(self.docker, container["Id"], keep_volumes=is_replica)

    async def _build_config(
        self, instance: Instance, start_id: str, token: FleetToken | None
    ) -> ContainerRequest:
        """Return the Engine API request body that creates an instance's container."""
        identity, version = instance.identity, instance.version
        image = await read_image_config(self.docker, version.image_id or version.spec.image)
        replica_network = await self.networks.get(version.spec)
        config = build_container_config(
            identity, version, self.fleet, replica_network, token, self.service, image
        )

        config["Labels"][LABEL_START_ID] = start_id
        if instance.is_compose and self.own_details is not None:
            own_labels = get_labels(self.own_details)
            config["Labels"] |= build_compose_labels(
                own_labels, identity.number, version.spec.compose_service
            )
        elif not identity.is_job and self.own_details is not None:
            own_labels = get_labels(self.own_details)
            config["Labels"] |= build_sample_labels(own_labels, version.spec, identity.number)

        binds = await self.volumes.resolve_binds(version.spec)
        seeded = await self.seeder.list_seeded_volumes(version) if self.seeder else []
        if seeded:
            config["Labels"][LABEL_SEEDED_MOUNTS] = json.dumps([parse_mount(bind).source for bind in seeded])

        # A seeded volume takes the place of the anonymous one whose files it has got.
        taken = {parse_mount(bind).target for bind in seeded}
        anonymous = await self.anonymous_volumes.list_binds(instance, image.get("Volumes") or ())
        binds += seeded + [bind for bind in anonymous if parse_mount(bind).target not in taken]
        add_binds(config["HostConfig"], binds)

        if instance.job_label:
            config["Labels"][LABEL_JOB] = instance.job_label
        if identity.is_job:
            config["StopTimeout"] = math.ceil(instance.grace)

        if (cloned := config["HostConfig"].get("LogConfig")) is not None:
            cloned["Config"] = build_log_options(cloned.get("Config") or {}, cloned)
        else:
            defaults = await self.defaults.detect(config["Image"], start_id)
            options = build_log_options(dict(version.spec.log_options), defaults.log_config)
            config["HostConfig"]["LogConfig"] = {"Type": "", "Config": options}
            raise_open_files(config["HostConfig"], defaults.open_files)

        if instance.attachment is not None:
            configure_attachment(config, instance.attachment)
        return config

    def _belongs_to_fleet(self, details: ContainerDetails) -> bool:
        return get_labels(details).get(LABEL_FLEET) == self.fleet
