"""Manages the Swarm services of a fleet, one for each instance.

Swarm does not restart these tasks and cannot rename a service. Each instance therefore gets its own service,
and a sequence number identifies which of a replica's services is serving. Updating a service in place would
stop the old task before the new one's first heartbeat.
"""

from typing import Any

from aiodocker import Docker
from aiodocker.exceptions import DockerError

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker.client import CONFLICT, ignore_not_found
from loadbalancer.backends.docker.containers.config import LABEL_VERSION
from loadbalancer.backends.swarm.client import create_service, update_service
from loadbalancer.backends.swarm.service_spec import LABEL_SEQUENCE, SwarmService
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.util.clock_and_random import new_token

SwarmServiceConfig = dict[str, Any]
"""A service configuration, as returned by `service_spec.build_service_config`."""


class SwarmServiceManager:
    """Creates, updates and removes the Swarm services that run a fleet's replicas. All methods may raise
    `DockerError`.
    """

    def __init__(self, docker: Docker) -> None:
        self._docker = docker
        self._services: dict[str, SwarmService] = {}
        """The fleet's Swarm services, by service ID."""

    def locate_replicas(self) -> dict[ReplicaIdentity, str]:
        """Return the node ID of each replica's newest task. Its older tasks are about to stop."""
        return {
            swarm_service.identity: swarm_service.node_id
            for swarm_service in self._services.values()
            if swarm_service.node_id
        }

    def adopt(self, swarm_service: SwarmService) -> None:
        """Start tracking a Swarm service that an earlier run of the load balancer created."""
        self._services[swarm_service.id] = swarm_service

    def last_sequence(self, identity: ReplicaIdentity) -> int:
        """Return the highest `LABEL_SEQUENCE` among a replica's Swarm services, or 0 if none has one."""
        return max(
            (
                swarm_service.sequence
                for swarm_service in self._services.values()
                if swarm_service.identity == identity
            ),
            default=0,
        )

    async def create(self, identity: ReplicaIdentity, config: SwarmServiceConfig, node: str) -> SwarmService:
        """Create a replica's Swarm service. Its name is the replica's hostname, with a suffix if that name is
        taken.

        Args:
            node: The ID of the node to run on, or an empty string to let Swarm choose.

        Raises:
            BackendError: All candidate names are taken.
        """
        hostname, sequence = identity.hostname, 0 if self.last_sequence(identity) else 1
        version = f"{hostname}-v{config['Labels'][LABEL_VERSION]}"
        for name in (hostname, version, f"{version}-{new_token(3)}"):
            labels = {**config["Labels"], **({LABEL_SEQUENCE: str(sequence)} if sequence else {})}
            try:
                service = await create_service(
                    self._docker, name, {**_pin_to_node(config, node), "Labels": labels}
                )
            except DockerError as error:
                if error.status != CONFLICT:
                    raise
                continue
            swarm_service = self._services[service] = SwarmService(service, identity, node, sequence=sequence)
            return swarm_service
        raise BackendError(
            f"cannot start {hostname}: all names for its service are taken",
            code=ErrorCode.CONTAINER_NAME_IN_USE,
        )

    async def reschedule(self, swarm_service: SwarmService, config: SwarmServiceConfig) -> None:
        """Unpin a Swarm service from its node and replace its task, so that Swarm chooses the node."""

        def mutate(current: SwarmServiceConfig) -> None:
            update = current["TaskTemplate"].get("ForceUpdate", 0) + 1
            labels = current["Labels"]
            current.update(_pin_to_node(config, ""))
            current["Labels"] = labels
            current["TaskTemplate"] = {**current["TaskTemplate"], "ForceUpdate": update}

        revised = await update_service(self._docker, swarm_service.id, mutate)
        swarm_service.force_update, swarm_service.node_id = revised["TaskTemplate"]["ForceUpdate"], ""

    async def promote(self, swarm_service: SwarmService) -> None:
        """Record in a Swarm service's labels that it has replaced the replica's previous service."""
        newest = self.last_sequence(swarm_service.identity)
        sequence = newest + (swarm_service.sequence != newest or not swarm_service.sequence)

        def mutate(current: SwarmServiceConfig) -> None:
            current["Labels"][LABEL_SEQUENCE] = str(sequence)

        if sequence != swarm_service.sequence:
            with ignore_not_found():
                await update_service(self._docker, swarm_service.id, mutate)
            swarm_service.sequence = sequence

    async def remove(self, service: str) -> None:
        """Remove a service by id, if it still exists. This also stops its task."""
        with ignore_not_found():
            await self._docker.services.delete(service)
        self._services.pop(service, None)


def _pin_to_node(config: SwarmServiceConfig, node: str) -> SwarmServiceConfig:
    """Return the configuration with a constraint that pins the task to `node`, unless that is empty."""
    if not node:
        return dict(config)
    template = config["TaskTemplate"]
    constraints = [*template["Placement"]["Constraints"], f"node.id=={node}"]
    return {
        **config,
        "TaskTemplate": {**template, "Placement": {**template["Placement"], "Constraints": constraints}},
    }
