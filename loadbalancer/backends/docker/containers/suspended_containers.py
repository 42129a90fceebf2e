"""Holds the stopped containers that their replicas start again, so that what a program has written outside
its volumes survives a crash, a shutdown, a reboot and a failed deployment.

A container's own files, such as a stale PID file, may keep it from starting. So may a database that is down.
The attempts therefore alternate between the container and a new one with a copy of its data.

Compose reaches the workers itself, so the load balancer must neither undo `docker compose stop` nor run a
worker next to a container that Compose has created for the same service.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import structlog
from aiodocker import Docker

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker import compose_labels, engine_api
from loadbalancer.backends.docker.client import engine_call, find_container, remove_container
from loadbalancer.backends.docker.containers.config import LABEL_FLEET
from loadbalancer.backends.docker.containers.kept_containers import KeptContainers
from loadbalancer.backends.docker.containers.names import (
    NEXT_MARKER,
    STOPPED_MARKER,
    mark_container,
    parse_role,
    rank_container,
)
from loadbalancer.backends.docker.containers.watcher import is_running
from loadbalancer.backends.docker.engine_types import ContainerDetails
from loadbalancer.config.values.mounts import parse_mount
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.container_data import VolumeSeeder, WrittenFile
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.util.tasks import run_with_helpers

POLL_SECONDS = 1.0

STARTS_BEFORE_COPY = 2
"""How often a container with data fails to start before a new one is tried."""

RELAPSE_SECONDS = 300.0
"""A container that has started again and fails within this time counts as one that has failed to start."""

log = structlog.get_logger(__name__)


class Claim(NamedTuple):
    """A stopped container from which an instance gets its files.

    Args:
        to_copy: The files with which a new container starts, or None if this one starts again.
    """

    details: ContainerDetails
    to_copy: Sequence[WrittenFile] | None = None


class SuspendedContainers:
    """The containers that `DockerBackend.suspend` has stopped. All coroutines may raise `BackendError`.

    Args:
        project: The name of the Compose project.
    """

    def __init__(
        self, docker: Docker, fleet: str, project: str, kept: KeptContainers, seeder: VolumeSeeder | None
    ) -> None:
        self._fleet = fleet
        self._kept = kept
        self._seeder = seeder
        self._docker = docker
        self._project = project
        self._instances: dict[str, Instance] = {}
        """The last instance of each container, by container ID."""
        self._stopped_by_user: dict[ReplicaIdentity, Instance] = {}
        self._attempts: Counter[str] = Counter()
        """How many starts were tried since each container has last served."""
        self._failing: dict[str, Instance] = {}
        """The last attempt of each container with data whose copy has failed too."""

    def add(self, instance: Instance, *, is_stopped_by_user: bool) -> None:
        self._instances[instance.id] = instance
        if instance.serving_since:
            uptime = asyncio.get_running_loop().time() - instance.serving_since
            has_relapsed = instance.failure and self._attempts[instance.id] and uptime < RELAPSE_SECONDS
            self._reset_attempts(instance.id)

            # A planned restart owes a container without data a new one, even if it has had to stop first.
            is_replaceable = not (instance.failure or instance.restarts_in_place)
            if is_replaceable or (has_relapsed and not is_stopped_by_user):
                self._attempts[instance.id] = 1
        if is_stopped_by_user:
            self._stopped_by_user[instance.identity] = instance

    def mark_resumed(self, container_id: str) -> None:
        self._instances.pop(container_id, None)

    def _reset_attempts(self, container_id: str) -> None:
        del self._attempts[container_id]
        self._failing.pop(container_id, None)

    def list_failing(self) -> list[str]:
        """Return the replicas that can start neither in place nor with a copy of their data."""
        return [
            instance.identity.hostname for instance in self._failing.values() if not instance.serving_since
        ]

    async def claim(self, instance: Instance, *, has_sibling: bool) -> Claim | None:
        """Wait until `instance` may start. Return where its files come from, or None if it starts without.

        Args:
            has_sibling: Whether it starts beside a container of the same replica and version.
        """
        while reason := await self._find_reason_to_wait(instance):
            instance.report_start_delay(reason)
            await asyncio.sleep(POLL_SECONDS)
        self._stopped_by_user.pop(instance.identity, None)

        details = await self._choose(instance)
        if details is None and (instance.reuses_kept or not (has_sibling or instance.is_fresh)):
            details = await self._reuse_kept(instance)
        if details is None:
            return None

        failures = self._attempts[details["Id"]]
        self._attempts[details["Id"]] += 1
        if not failures or instance.version.spec.compose_service is not None:
            return Claim(details)

        data = await run_with_helpers(self._kept.find_data_to_copy(details["Id"]), _extend_start(instance))
        if failures > STARTS_BEFORE_COPY and data.has_data:
            self._failing[details["Id"]] = instance

        is_copy_due = failures % STARTS_BEFORE_COPY == 0 if data.files else failures % 2 == 1
        return Claim(details, data.files if is_copy_due and not data.problem else None)

    async def _choose(self, instance: Instance) -> ContainerDetails | None:
        """Return the replica's container of the instance's version, and let go of those that nothing will
        resume. The containers of other versions stay, for a rollback.
        """
        candidates = []
        for previous in self._select(instance.identity):
            is_same_version = previous.version.shares_replicas_with(instance.version)
            if previous.is_resumable and not is_same_version:
                continue

            details = await self._inspect(previous.id) if is_same_version and not instance.is_fresh else None
            if details is not None and await self._can_start(instance, details):
                candidates.append((previous, details))
            else:
                await self.discard_instance(previous)

        # The container that has served last has the files that visitors have seen. After a restart of the
        # load balancer, only the names and the times of the exits tell which one that is.
        hostname = instance.identity.hostname
        candidates.sort(key=lambda pair: pair[1]["State"].get("FinishedAt", ""), reverse=True)
        candidates.sort(
            key=lambda pair: (
                -pair[0].serving_since,
                rank_container(pair[1]["Name"][1:], hostname, self._fleet),
            )
        )
        for previous, _ in candidates[1:]:
            await self.discard_instance(previous)
        return candidates[0][1] if candidates else None

    async def _reuse_kept(self, instance: Instance) -> ContainerDetails | None:
        if (details := await run_with_helpers(self._kept.claim(instance), _extend_start(instance))) is None:
            return None
        if not await self._can_start(instance, details):
            await self._kept.keep(details["Id"])
            return None

        self._instances[details["Id"]] = Instance(instance.identity, instance.version, id=details["Id"])
        instance.mark_reused()
        log.info(
            "kept container starts again with its data",
            code=LogCode.CONTAINER_REUSED,
            replica=instance.identity.hostname,
            id=details["Id"][:12],
        )
        return details

    async def discard(self, identity: ReplicaIdentity | None) -> None:
        """Let go of the containers of one replica, or of all."""
        for previous in self._select(identity):
            self._stopped_by_user.pop(previous.identity, None)
            await self.discard_instance(previous)

    async def discard_instance(self, instance: Instance) -> None:
        """Let go of the container of one instance, unless it has been resumed."""
        if self._instances.get(instance.id) is instance:
            del self._instances[instance.id]  # No start may claim it meanwhile.
            try:
                await self.release(instance)
            except BackendError:
                self._instances[instance.id] = instance
                raise

    async def release(self, instance: Instance) -> None:
        """Keep or remove a stopped container that leaves its replica. Its volumes stay."""
        self._reset_attempts(instance.id)

        # Compose would take a kept container of a worker for its own, and start it again.
        if self._kept.protects(instance.version) and instance.version.spec.compose_service is None:
            await self._kept.keep(instance.id)
        else:
            await remove_container(self._docker, instance.id, keep_volumes=True)

    async def give_up_names(self) -> None:
        """Free the hostnames at a shutdown, for other fleets. Compose manages the names in its projects."""
        with suppress(BackendError):
            async with engine_call("rename the stopped replicas"):
                for previous in self._select(None):
                    details = None if previous.is_compose else await find_container(self._docker, previous.id)
                    if details is None or is_running(details):
                        continue

                    # A successor may have served before it could get the hostname.
                    role = parse_role(details["Name"][1:], previous.identity.hostname, self._fleet)
                    if role == "" or (role == NEXT_MARKER and previous.serving_since):
                        await mark_container(self._docker, details, STOPPED_MARKER)

    async def inspect_first_web_replica(self) -> ContainerDetails | None:
        # During a deployment, a replica may have two containers. The one that was stopped last has served.
        replicas = (instance for instance in reversed(self._select(None)) if not instance.identity.is_worker)
        first = min(replicas, key=lambda instance: instance.identity.number, default=None)
        return await self._inspect(first.id) if first else None

    async def discard_one_offs(self) -> None:
        """Remove all containers except those of the workers, which Compose takes for its own."""
        for previous in self._select(None):
            if previous.version.spec.compose_service is None:
                await remove_container(self._docker, previous.id, keep_volumes=True)

    def _select(self, identity: ReplicaIdentity | None) -> list[Instance]:
        return [instance for instance in self._instances.values() if identity in (None, instance.identity)]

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
        """Return whether a container is intact, and has the volumes that have taken over its files."""
        seeded = await self._seeder.list_seeded_volumes(instance.version) if self._seeder else []
        return details["State"]["Status"] not in ("dead", "removing") and _has_volumes(details, seeded)

    async def _inspect(self, container_id: str) -> ContainerDetails | None:
        async with engine_call("inspect a stopped replica"):
            return await find_container(self._docker, container_id)


async def _extend_start(instance: Instance) -> None:
    """Keep the start timeout from expiring during an inspection, which has a time limit of its own."""
    while True:
        await asyncio.sleep(POLL_SECONDS)
        instance.report_start_delay(Reason("its files are being read", ReasonCode.NOT_STARTED))


def _has_volumes(details: ContainerDetails, volumes: list[str]) -> bool:
    mounted = {mount.get("Name") for mount in details.get("Mounts") or ()}
    return all(parse_mount(volume).source in mounted for volume in volumes)
