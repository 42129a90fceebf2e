"""Keeps the stopped containers of former replicas and of jobs, because their files may exist nowhere else.

Keeping is a rename. It takes no time and no space, and the next load balancer sees it too. Listing a
container's files takes seconds, so a task does that afterwards, and records the result with another rename.
That task also deletes the containers that are no longer worth keeping.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import PurePath

import structlog
from aiodocker import Docker

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.log_codes import LogCode
from loadbalancer.artifacts.folders.file_kinds import FileKind
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.client import engine_call, find_container, remove_container
from loadbalancer.backends.docker.containers.config import (
    LABEL_FLEET,
    LABEL_HOSTNAME,
    LABEL_VERSION,
    get_labels,
    parse_replica_identity,
    read_versions,
)
from loadbalancer.backends.docker.containers.names import (
    KEPT_MARKER,
    LEFT_MARKER,
    OLD_MARKER,
    STOPPED_MARKER,
    has_marker,
    mark_container,
)
from loadbalancer.backends.docker.engine_types import ContainerDetails
from loadbalancer.backends.docker.volumes.anonymous import find_unnamed_mounts
from loadbalancer.backends.docker.volumes.startup import StartupTracker
from loadbalancer.backends.fleet_parts import belongs_to
from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.config.services import is_sample_or_variant
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.container_data import ContainerData, ContainerRules, KeptContainer
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.util.tasks import BackgroundTasks

MAX_OLD_CONTAINERS = 3
"""How many containers without data a service keeps, in case a file was wrongly taken for a generated one."""

MAX_JOB_RUNS = 10
"""How many runs with data are kept of each cron job, of `run`, and of each command of a deployment."""

_DEPLOYMENT_JOBS = ("before", "release")

log = structlog.get_logger(__name__)


class KeptContainers:
    """The kept containers of one service. All coroutines may raise `BackendError`.

    Args:
        accepted: The event loop time of the consent to the loss of a container's data, by its ID.
        copied: See `DockerVolumeSeeder.copied`.
    """

    def __init__(
        self,
        docker: Docker,
        startups: StartupTracker,
        get_disposable: Callable[[], Collection[str]],
        accepted: dict[str, float],
        copied: Mapping[str, Collection[PurePath]],
    ) -> None:
        self._accepted = accepted
        self._copied = copied
        self._docker = docker
        self._startups = startups
        self._get_disposable = get_disposable
        self._containers: dict[str, ContainerDetails] = {}
        self._empty: set[str] = set()
        """The IDs of those that are known to have no data. An old one may have some, and can be reused."""
        self._own_disposable: dict[str, Collection[str]] = {}
        self._job_data: dict[str, ContainerData] = {}
        self._lock = asyncio.Lock()
        """Keeps a sweep from renaming a container that is being reused."""
        self.sweeps = BackgroundTasks()

    def protects(self, version: ServiceVersion, disposable: Collection[str] | None = None) -> bool:
        """Return whether the containers of a version may have files that somebody would miss.

        Args:
            disposable: The entries that apply instead of the service's.
        """
        is_sample = version.spec.container_template is None and is_sample_or_variant(version.spec)
        return not is_sample and "*" not in (self._get_disposable() if disposable is None else disposable)

    async def find_data(self, container_id: str, anonymous: Collection[str] = ()) -> ContainerData:
        """Return the data in a container, and in its anonymous volumes at the given mount points."""
        rules = ContainerRules(self._get_disposable(), anonymous)
        return await self._startups.inspect(self._docker, container_id, "", rules, uses_own_name=True)

    async def find_data_to_copy(self, container_id: str) -> ContainerData:
        """Like `find_data`, but it reuses the inspection that has preceded a failed start."""
        if await self._startups.was_empty(container_id):
            return ContainerData("")
        return await self.find_data(container_id)

    def adopt(self, details: ContainerDetails) -> None:
        """Take over a container that an earlier run has kept."""
        self._containers[details["Id"]] = details
        if _is_marked(details, LEFT_MARKER) or details["Id"] in self._accepted:
            self.start_sweep()

    def record_stop(self, instance: Instance) -> None:
        """Void the consent for a container that a rollback has since returned to the rotation."""
        if instance.serving_since > self._accepted.get(instance.id, math.inf):
            del self._accepted[instance.id]

    async def keep(self, container_id: str, disposable: Collection[str] | None = None) -> None:
        """Keep a stopped container, which gives up its name. `disposable` is as in `protects`."""
        async with engine_call("keep a stopped container"):
            if details := await find_container(self._docker, container_id):
                self._containers[container_id] = await mark_container(self._docker, details, LEFT_MARKER)
                if disposable is not None:
                    self._own_disposable[container_id] = disposable
                self.start_sweep()

    async def wait_for_job_data(self, container_id: str) -> ContainerData | None:
        """Wait until a job's container has been inspected, and return its data if it stays."""
        if container_id in self._containers:
            await self.sweeps.join()
        return self._job_data.pop(container_id, None)

    def list_reusable(self, version: ServiceVersion) -> list[ReplicaIdentity]:
        """Return the replicas that may get a container of `version` back, starting with the last to stop."""
        return [*dict.fromkeys(identity for identity, _ in self._select(version))]

    def list_protected(self, version: ServiceVersion) -> list[ContainerDetails]:
        """Return the reusable containers of a version, except those whose loss has had consent."""
        return [details for _, details in self._select(version) if not _is_marked(details, OLD_MARKER)]

    async def claim(self, instance: Instance) -> ContainerDetails | None:
        """Release and return the last container with data in which a replica has run a version, if any."""
        for identity, kept in self._select(instance.version):
            if identity == instance.identity and await self._has_data(kept["Id"]):
                async with self._lock, engine_call("reuse a kept container"):
                    details = await find_container(self._docker, kept["Id"])
                    if details and self._containers.pop(kept["Id"], None):
                        self._accepted.pop(kept["Id"], None)
                        return await mark_container(self._docker, details, STOPPED_MARKER)
        return None

    async def _has_data(self, container_id: str) -> bool:
        details = self._containers.get(container_id)
        if details is None or _is_marked(details, KEPT_MARKER):
            return details is not None
        return (await self.find_data(container_id)).has_data

    def _select(self, version: ServiceVersion) -> list[tuple[ReplicaIdentity, ContainerDetails]]:
        containers = [details for details in self._list_newest_first() if details["Id"] not in self._empty]
        versions = read_versions(containers)
        return [
            (identity, details)
            for details in containers
            if (identity := parse_replica_identity(get_labels(details)))
            and _is_same_version(versions[details["Id"]], version.for_process(identity.process))
        ]

    def _list_newest_first(self, *markers: str) -> list[ContainerDetails]:
        selected = [
            details for details in self._containers.values() if not markers or _is_marked(details, *markers)
        ]
        return sorted(selected, key=lambda details: details["State"].get("FinishedAt", ""), reverse=True)

    # Deletion

    def start_sweep(self) -> None:
        self.sweeps.start(self._sweep(), "kept containers")

    async def release_images(self, retained: Collection[str]) -> None:
        """Delete the old containers that would keep an image beyond the versions that have it."""
        with suppress(BackendError):  # The next call tries again.
            for details in self._list_newest_first(OLD_MARKER):
                if details["Image"] not in retained:
                    await self._delete(details, "its version is no longer saved")

    async def _sweep(self) -> None:
        async with self._lock:
            with suppress(BackendError):  # Everything stays until the next sweep.
                await self._drop_removed()
                await asyncio.gather(*map(self._judge, self._list_newest_first(LEFT_MARKER, KEPT_MARKER)))
                await self._delete_surplus()

    async def _drop_removed(self) -> None:
        """Forget the containers that the user has removed, so that they push out no others."""
        if known := list(self._containers):
            async with engine_call("list the kept containers"):
                listed = await engine_api.list_containers(
                    self._docker, all=True, filters={"label": [LABEL_FLEET]}
                )
            for container_id in set(known) - {container["Id"] for container in listed}:
                self._forget(container_id)

    async def _judge(self, details: ContainerDetails) -> None:
        """Give a container the name that says whether it has data whose loss lacks consent."""
        container_id = details["Id"]
        data = ContainerData("")
        if container_id not in self._accepted:
            if _is_marked(details, KEPT_MARKER):
                return

            data = await self._inspect(details)
            if not data.has_data:
                self._empty.add(container_id)

        marker = KEPT_MARKER if data.has_data and container_id not in self._accepted else OLD_MARKER
        with suppress(BackendError):
            async with engine_call("rename a kept container"):
                renamed = self._containers[container_id] = await mark_container(self._docker, details, marker)
            if marker == KEPT_MARKER:
                if _find_job(details):
                    self._job_data[container_id] = replace(data, name=renamed["Name"][1:])
                log.info(
                    "stopped container is kept for its data",
                    code=LogCode.CONTAINER_KEPT,
                    container=renamed["Name"][1:],
                    reason=data.problem or None,
                )

    async def _inspect(self, details: ContainerDetails) -> ContainerData:
        container_id, job = details["Id"], _find_job(details)
        rules = ContainerRules(
            self._own_disposable.get(container_id, self._get_disposable()),
            find_unnamed_mounts(details) if job else {},  # Those of a replica outlast its container.
            seeded=self._copied.get(container_id, ()),
        )
        data = await self._startups.inspect(self._docker, container_id, details["Name"][1:], rules)
        if job not in _DEPLOYMENT_JOBS:
            return data

        # Such a command precedes the first request, so even its pictures are generated.
        generated = (FileKind.UNKNOWN, FileKind.UPLOAD)
        return replace(data, files=[file for file in data.files if file.kind not in generated])

    async def _delete_surplus(self) -> None:
        counts: Counter[str] = Counter()
        for details in self._list_newest_first(OLD_MARKER, KEPT_MARKER):
            job = _find_job(details)
            if _is_marked(details, OLD_MARKER) and job:
                await self._delete(details, "the run has written no data")
            elif _is_marked(details, OLD_MARKER) or job:
                counts[job] += 1
                if counts[job] > (limit := MAX_JOB_RUNS if job else MAX_OLD_CONTAINERS):
                    await self._delete(details, f"{limit} later ones are kept")

    async def _delete(self, details: ContainerDetails, reason: str) -> None:
        if self._containers.pop(details["Id"], None) is None:  # No start may claim it meanwhile.
            return
        try:
            await remove_container(self._docker, details["Id"], keep_volumes=not _find_job(details))
        except BackendError:
            self._containers[details["Id"]] = details
            raise

        self._forget(details["Id"])
        name = details["Name"][1:]
        log.info("stopped container deleted", code=LogCode.CONTAINER_DELETED, container=name, reason=reason)

    def _forget(self, container_id: str) -> None:
        self._containers.pop(container_id, None)
        self._accepted.pop(container_id, None)
        self._empty.discard(container_id)
        self._own_disposable.pop(container_id, None)
        self._job_data.pop(container_id, None)
        self._startups.forget(container_id)


async def list_kept_data(docker: Docker, fleet: str) -> list[KeptContainer]:
    """Return the containers with data that the services of `fleet` have kept. May raise `BackendError`."""
    filters = {"label": [LABEL_FLEET], "name": [KEPT_MARKER]}
    async with engine_call("list the kept containers"):
        listed = await engine_api.list_containers(docker, all=True, filters=filters)

    containers = []
    for container in listed:
        labels, name = container["Labels"], container["Names"][0].removeprefix("/")
        if belongs_to(labels[LABEL_FLEET], fleet) and has_marker(name, container["Id"], KEPT_MARKER):
            service = labels[LABEL_FLEET][len(fleet) + 1 :] or DEFAULT_SERVICE
            containers.append(
                KeptContainer(container["Id"], name, service, int(labels.get(LABEL_VERSION, 1)))
            )
    return containers


def _is_marked(details: ContainerDetails, *markers: str) -> bool:
    return has_marker(details["Name"], details["Id"], *markers)


def _find_job(details: ContainerDetails) -> str:
    """Return what the hostnames of a job's runs have in common, or an empty string for a replica."""
    labels = get_labels(details)
    return "" if parse_replica_identity(labels) else labels[LABEL_HOSTNAME].rsplit("-", 1)[0]


def _is_same_version(kept: ServiceVersion, wanted: ServiceVersion) -> bool:
    # The numbers start at 1 again when a service's history has been deleted.
    if kept.number == wanted.number and kept.created_at != wanted.created_at:
        return False
    return kept.shares_replicas_with(wanted) and kept.image_id == wanted.image_id
