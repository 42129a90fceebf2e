"""Keeps the stopped containers that have left their replicas, because their files may exist nowhere else.

Keeping is a rename. It takes no time and no space, and the next load balancer sees it too.
"""

from collections.abc import Callable, Collection

from aiodocker import Docker

from loadbalancer.backends.docker.client import engine_call, find_container
from loadbalancer.backends.docker.containers.config import get_labels, parse_replica_identity, read_versions
from loadbalancer.backends.docker.containers.names import KEPT_MARKER, STOPPED_MARKER, mark_container
from loadbalancer.backends.docker.engine_types import ContainerDetails
from loadbalancer.backends.docker.volumes.startup import StartupTracker
from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.config.services import is_sample_or_variant
from loadbalancer.fleet.model.container_data import ContainerData, ContainerRules
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance


class KeptContainers:
    """The kept containers of one service. All coroutines may raise `BackendError`."""

    def __init__(
        self, docker: Docker, startups: StartupTracker, get_disposable: Callable[[], Collection[str]]
    ) -> None:
        self._docker = docker
        self._startups = startups
        self._get_disposable = get_disposable
        self._containers: dict[str, ContainerDetails] = {}

    def protects(self, version: ServiceVersion) -> bool:
        """Return whether the containers of a version may have files that somebody would miss."""
        is_sample = version.spec.container_template is None and is_sample_or_variant(version.spec)
        return not is_sample and "*" not in self._get_disposable()

    async def find_data(self, container_id: str, anonymous: Collection[str] = ()) -> ContainerData:
        """Return the data in a container, and in its anonymous volumes at the given mount points."""
        rules = ContainerRules(self._get_disposable(), anonymous)
        return await self._startups.inspect(self._docker, container_id, "", rules, uses_own_name=True)

    def adopt(self, details: ContainerDetails) -> None:
        """Take over a container that an earlier run has kept."""
        self._containers[details["Id"]] = details

    async def keep(self, container_id: str) -> None:
        """Keep a stopped container, which gives up its name."""
        async with engine_call("keep a replica's container"):
            if details := await find_container(self._docker, container_id):
                self._containers[container_id] = await mark_container(self._docker, details, KEPT_MARKER)

    def list_reusable(self, version: ServiceVersion) -> list[ReplicaIdentity]:
        """Return the replicas that may get a container of `version` back, starting with the last to stop."""
        return [*dict.fromkeys(identity for identity, _ in self._select(version))]

    async def claim(self, instance: Instance) -> ContainerDetails | None:
        """Release and return the last container with data in which a replica has run a version, if any."""
        for identity, kept in self._select(instance.version):
            if identity == instance.identity and (await self.find_data(kept["Id"])).has_data:
                async with engine_call("reuse a kept container"):
                    details = await find_container(self._docker, kept["Id"])
                    if details and self._containers.pop(kept["Id"], None):
                        return await mark_container(self._docker, details, STOPPED_MARKER)
        return None

    def _select(self, version: ServiceVersion) -> list[tuple[ReplicaIdentity, ContainerDetails]]:
        containers = sorted(self._containers.values(), key=lambda one: one["State"].get("FinishedAt", ""))
        versions = read_versions(containers)
        return [
            (identity, details)
            for details in reversed(containers)
            if (identity := parse_replica_identity(get_labels(details)))
            and _is_same_version(versions[details["Id"]], version.for_process(identity.process))
        ]


def _is_same_version(kept: ServiceVersion, wanted: ServiceVersion) -> bool:
    # The numbers start at 1 again when a service's history has been deleted.
    if kept.number == wanted.number and kept.created_at != wanted.created_at:
        return False
    return kept.shares_replicas_with(wanted) and kept.image_id == wanted.image_id
