"""Takes over the containers that an earlier run of the load balancer has left behind."""

from collections.abc import Awaitable, Callable, Container, Sequence
from dataclasses import dataclass, field

import structlog
from aiodocker import Docker

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker import client
from loadbalancer.backends.docker.client import engine_call, remove_container
from loadbalancer.backends.docker.containers.config import (
    LABEL_FLEET,
    LABEL_HOSTNAME,
    LABEL_JOB,
    get_container_env,
    get_labels,
    parse_replica_identity,
    read_versions,
)
from loadbalancer.backends.docker.containers.freezer import thaw_leftovers
from loadbalancer.backends.docker.containers.healthcheck import HEALTHY, UNHEALTHY, parse_health
from loadbalancer.backends.docker.containers.kept_containers import KeptContainers
from loadbalancer.backends.docker.containers.names import is_kept, rank_container
from loadbalancer.backends.docker.containers.tracker import InstanceTracker
from loadbalancer.backends.docker.containers.watcher import is_running
from loadbalancer.backends.docker.engine_types import ContainerDetails
from loadbalancer.backends.docker.network import ReplicaNetworks
from loadbalancer.backends.docker.volumes.anonymous import AnonymousVolumes
from loadbalancer.backends.docker.volumes.compose_names import ComposeVolumeResolver
from loadbalancer.backends.interrupted_jobs import log_interrupted_job
from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.backend import FoundJob
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import PRE_DEPLOY_IDENTITY, Instance
from loadbalancer.fleet.model.shared_secret import FleetToken
from loadbalancer.fleet.rules import exit_reasons
from loadbalancer.util.tasks import BackgroundTasks

DEFAULT_STOP_TIMEOUT_SECONDS = 10
"""The engine's grace period for a container without a `StopTimeout`."""

log = structlog.get_logger(__name__)


@dataclass(slots=True, kw_only=True)
class ContainerAdopter:
    """Adopts the containers of one fleet's replicas and jobs, and removes its other containers.

    Args:
        stop: Stops and removes the container of an instance, with a grace period.
    """

    docker: Docker
    fleet: str
    networks: ReplicaNetworks
    tracker: InstanceTracker
    volumes: ComposeVolumeResolver
    anonymous_volumes: AnonymousVolumes
    kept: KeptContainers
    stop: Callable[[Instance, float], Awaitable[None]]

    found_jobs: list[FoundJob] = field(default_factory=list, init=False)
    job_cleanups: BackgroundTasks = field(default_factory=BackgroundTasks, init=False)
    """The tasks that stop the containers of jobs which cannot be adopted."""

    async def adopt_all(self, token: FleetToken | None) -> list[Instance]:
        """Return an instance for each container of a replica. The one that was in rotation comes first."""
        await thaw_leftovers(self.docker, f"{LABEL_FLEET}={self.fleet}")
        containers = await client.inspect_labelled_containers(self.docker, LABEL_FLEET, self.fleet)
        if token is not None:
            token.adopt_newest(
                (container["Created"], get_container_env(container)) for container in containers
            )

        for details in filter(is_kept, containers):
            self.kept.adopt(details)
        containers = [details for details in containers if not is_kept(details)]

        versions = read_versions(containers)
        healthy_images = {
            container["Image"] for container in containers if parse_health(container).status == HEALTHY
        }

        ranks: dict[Instance, int] = {}
        for details in containers:
            # Resolve the volumes now, while an existing container shows which of them are in use.
            version = versions[details["Id"]]
            await self.volumes.resolve_binds(version.spec)

            labels = get_labels(details)
            if (identity := parse_replica_identity(labels)) is not None:
                instance = Instance(identity, version)
                await self._adopt_replica(instance, details, healthy_images)

                name = details["Name"].removeprefix("/")
                instance.set_has_hostname(name == identity.hostname)
                ranks[instance] = rank_container(name, identity.hostname, self.fleet)
            elif LABEL_JOB in labels and details["State"]["Status"] != "created":
                await self._adopt_job(details, version)
            else:
                await self._end_leftover(details, version)

        found = sorted(ranks, key=ranks.__getitem__)
        await self._record_volumes(found, containers)
        return found

    async def _adopt_replica(
        self, instance: Instance, details: ContainerDetails, healthy_images: Container[str]
    ) -> None:
        """Start watching a container that an earlier run of the load balancer created. If the container is
        stopped, unhealthy or disconnected from its network, mark the instance as exited instead.

        Args:
            details: The container's inspect data.
            healthy_images: The images that have at least one healthy container.
        """
        problem = _find_adoption_problem(instance, details, healthy_images)
        address = None
        if not problem:
            try:
                async with engine_call("find the replica network"):
                    address = (await self.networks.get(instance.version.spec)).get_address(details)
            except BackendError as error:
                log.warning(
                    "replicas cannot be reached", code=LogCode.REPLICAS_UNREACHABLE, reason=str(error)
                )
            if address is None and self.networks.former is not None:
                address = self.networks.former.get_address(details)
            problem = "" if address else "was no longer on its network"

        if address is None:
            self.tracker.track_exited(instance, details, problem)
        else:
            self.tracker.track(instance, details, address)

    async def _adopt_job(self, details: ContainerDetails, version: ServiceVersion) -> None:
        labels = get_labels(details)
        instance = Instance(
            ReplicaIdentity(labels[LABEL_HOSTNAME], 0),
            version,
            grace=details["Config"].get("StopTimeout", DEFAULT_STOP_TIMEOUT_SECONDS),
            job_label=labels[LABEL_JOB],
        )

        async with engine_call("find the replica network"):
            address = (await self.networks.get(version.spec)).get_address(details)
        self.tracker.track(instance, details, address or "")
        self.found_jobs.append(FoundJob(instance))

    async def _end_leftover(self, details: ContainerDetails, version: ServiceVersion) -> None:
        """Keep or remove a container that belongs to no replica, and to no job that can be adopted."""
        if hostname := get_labels(details).get(LABEL_HOSTNAME):
            log_interrupted_job(hostname)

        if details["State"]["Running"]:
            self.job_cleanups.start(self._stop_leftover_job(details, version), "stop leftover job")
        elif hostname and details["State"]["Status"] == "exited" and self.kept.protects(version):
            await self.kept.keep(details["Id"])
        else:
            await remove_container(self.docker, details["Id"])

    async def _stop_leftover_job(self, details: ContainerDetails, version: ServiceVersion) -> None:
        """Stop a job's container of an earlier run, using the grace period that it was created with."""
        try:
            await self.stop(
                Instance(PRE_DEPLOY_IDENTITY, version, id=details["Id"]),
                details["Config"].get("StopTimeout", DEFAULT_STOP_TIMEOUT_SECONDS),
            )
        except BackendError as error:
            log.warning(
                "cannot stop leftover job",
                code=LogCode.COMMAND_CLEANUP_FAILED,
                reason=str(error),
            )

    async def _record_volumes(
        self, found: Sequence[Instance], containers: Sequence[ContainerDetails]
    ) -> None:
        """Record the anonymous volumes of each replica's first instance, which may have no marker yet."""
        details = {container["Id"]: container for container in containers}
        first = {instance.identity: instance for instance in reversed(found)}
        for instance in first.values():
            async with engine_call(f"record the volumes of {instance.identity.hostname}"):
                await self.anonymous_volumes.record(instance, details[instance.id])


def _find_adoption_problem(
    instance: Instance, details: ContainerDetails, healthy_images: Container[str]
) -> str:
    """Return why a container of an earlier run cannot serve, or an empty string if it can.

    Args:
        details: The container's inspect data.
        healthy_images: The images that have at least one healthy container.
    """
    if not is_running(details):
        return exit_reasons.UNOBSERVED_EXIT_REASON
    if instance.is_compose:
        return ""  # As under Compose, a failing check is no reason to stop it.
    if parse_health(details).status == UNHEALTHY and details["Image"] in healthy_images:
        return exit_reasons.UNHEALTHY_REASON  # A check that passes nowhere proves nothing.
    return ""
