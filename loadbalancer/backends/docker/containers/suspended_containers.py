"""Keeps the stopped containers of a Compose project's replicas, so that they can be started again.

Under Compose, what a program writes outside its volumes survives a crash, a stop and a reboot. Here it also
survives a deployment that fails. Outside Compose, a container is kept only during a copy into a new volume.

Compose reaches the workers itself, so the load balancer must neither undo `docker compose stop` nor run a
worker next to a container that Compose has created for the same service.
"""

import asyncio

from aiodocker import Docker

from loadbalancer.backends.docker import compose_labels, engine_api, network
from loadbalancer.backends.docker.client import engine_call, find_container, remove_container
from loadbalancer.backends.docker.containers.config import LABEL_FLEET
from loadbalancer.backends.docker.engine_types import ContainerDetails
from loadbalancer.config.values.mounts import parse_mount
from loadbalancer.fleet.model.container_data import VolumeSeeder
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode

POLL_SECONDS = 1.0


class SuspendedContainers:
    """The containers that `DockerBackend.suspend` has kept. All coroutines may raise `BackendError`.

    Args:
        project: The name of the Compose project.
    """

    def __init__(self, docker: Docker, project: str, seeder: VolumeSeeder | None = None) -> None:
        self._seeder = seeder
        self._docker = docker
        self._project = project
        self._instances: dict[str, Instance] = {}
        """The last instance of each container, by container ID."""
        self._stopped_by_user: dict[ReplicaIdentity, Instance] = {}

    def add(self, instance: Instance, *, is_stopped_by_user: bool) -> None:
        self._instances[instance.id] = instance
        if is_stopped_by_user:
            self._stopped_by_user[instance.identity] = instance

    def mark_resumed(self, container_id: str) -> None:
        self._instances.pop(container_id, None)

    async def claim(self, instance: Instance) -> ContainerDetails | None:
        """Wait until `instance` may start. Return the inspect data of the container that it resumes, or None
        if it needs a new one. Compose's containers of other versions stay, for a rollback.
        """
        while reason := await self._find_reason_to_wait(instance):
            instance.report_start_delay(reason)
            await asyncio.sleep(POLL_SECONDS)
        self._stopped_by_user.pop(instance.identity, None)

        # The container that has served last has the files that visitors have seen.
        kept = sorted(self._select(instance.identity), key=lambda one: one.serving_since, reverse=True)
        seeded = await self._seeder.list_seeded_volumes(instance.version) if kept and self._seeder else []

        claimed = None
        for previous in kept:
            is_same_version = previous.version.shares_replicas_with(instance.version)
            if previous.is_resumable and not is_same_version:
                continue

            details = await self._inspect(previous.id) if is_same_version and claimed is None else None
            if (
                details is not None
                and _has_volumes(details, seeded)
                and await self._can_start(instance, details)
            ):
                claimed = details
            else:
                await self._remove(previous.id)
        return claimed

    async def discard(self, identity: ReplicaIdentity | None) -> None:
        """Remove the containers of one replica, or of all. Their volumes stay."""
        for previous in self._select(identity):
            self._stopped_by_user.pop(previous.identity, None)
            await self._remove(previous.id)

    async def discard_instance(self, instance: Instance) -> None:
        """Remove the container of one instance, unless it has been resumed. Its volumes stay."""
        if self._instances.get(instance.id) is instance:
            del self._instances[instance.id]  # No start may claim it during the removal.
            await self._remove(instance.id)

    async def inspect_first_web_replica(self) -> ContainerDetails | None:
        # During a deployment, a replica may have two containers. The one that was stopped last has served.
        replicas = (instance for instance in reversed(self._select(None)) if not instance.identity.is_worker)
        first = min(replicas, key=lambda instance: instance.identity.number, default=None)
        return await self._inspect(first.id) if first else None

    async def discard_one_offs(self) -> None:
        """Remove all containers except those of the workers, which Compose takes for its own."""
        for previous in self._select(None):
            if previous.version.spec.compose_service is None:
                await self._remove(previous.id)

    def _select(self, identity: ReplicaIdentity | None) -> list[Instance]:
        return [instance for instance in self._instances.values() if identity in (None, instance.identity)]

    async def _remove(self, container_id: str) -> None:
        await remove_container(self._docker, container_id, keep_volumes=True)
        self._instances.pop(container_id, None)

    async def _find_reason_to_wait(self, instance: Instance) -> Reason | None:
        service = instance.version.spec.compose_service
        if service is None:
            return None
        if name := await self._find_unmanaged_container(service.name):
            return Reason(
                f"Compose runs {name} instead, so `rollback` does not affect it",
                ReasonCode.STOPPED_EXTERNALLY,
            )
        stopped = self._stopped_by_user.get(instance.identity)
        if stopped is None or stopped.revision != instance.revision:
            return None
        # A removed container is not replaced either, because `docker compose down` may be in progress.
        details = await self._inspect(stopped.id)
        if details is not None and details["State"]["Running"]:
            return None
        return Reason("it was stopped externally", ReasonCode.STOPPED_EXTERNALLY)

    async def _find_unmanaged_container(self, service: str) -> str:
        """Return the name of a running container that Compose has created for a service, if there is one."""
        labels = [
            f"{compose_labels.LABEL_PROJECT}={self._project}",
            f"{compose_labels.LABEL_SERVICE}={service}",
            f"{compose_labels.LABEL_ONE_OFF}=False",
        ]
        async with engine_call(f"list the containers of {service}"):
            listed = await engine_api.list_containers(self._docker, filters={"label": labels})
        names = (container["Names"][0] for container in listed if LABEL_FLEET not in container["Labels"])
        return next(names, "").removeprefix("/")

    async def _can_start(self, instance: Instance, details: ContainerDetails) -> bool:
        """Return whether a container is intact, and none of its networks was disconnected or replaced."""
        if details["State"]["Status"] in ("dead", "removing"):
            return False
        endpoints = details["NetworkSettings"]["Networks"]
        async with engine_call("find the replica network"):
            for name in instance.version.spec.networks:
                current = await network.find_network(self._docker, name)
                if endpoints.get(current.name, {}).get("NetworkID") not in ("", current.id):
                    return False
        return True

    async def _inspect(self, container_id: str) -> ContainerDetails | None:
        async with engine_call("inspect a stopped replica"):
            return await find_container(self._docker, container_id)


def _has_volumes(details: ContainerDetails, volumes: list[str]) -> bool:
    mounted = {mount.get("Name") for mount in details.get("Mounts") or ()}
    return all(parse_mount(volume).source in mounted for volume in volumes)
