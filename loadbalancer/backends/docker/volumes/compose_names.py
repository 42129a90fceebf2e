"""Resolves `--volume` names for a load balancer that runs in a Docker Compose project.

As in a Compose file, `data` means the project-scoped volume `PROJECT_data`, so that staging never writes to
production's volume. A project that already has its data in a volume of that exact name keeps
using it. An empty marker volume records that choice, because nothing else survives `docker compose down`.
"""

import asyncio
from collections.abc import Collection, Mapping

import structlog
from aiodocker import Docker

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker import compose_labels, engine_api
from loadbalancer.backends.docker.client import engine_call
from loadbalancer.backends.docker.containers.config import LABEL_FLEET
from loadbalancer.backends.docker.engine_types import VolumeRequest
from loadbalancer.config.service_spec import ServiceSpec

LABEL_PROJECT = "loadbalancer.project"
"""The label with the Compose project for which the load balancer created a volume."""
LABEL_USES = "loadbalancer.uses"
"""The label of an empty marker volume. Its value is the name of a volume without a project prefix that the
Compose project continues to use.
"""

Labels = Mapping[str, str]

log = structlog.get_logger(__name__)


def resolve_volume_name(
    name: str, project: str, volumes: Mapping[str, Labels], users: Collection[str]
) -> str:
    """Return the Docker volume that a `--volume` name refers to: `PROJECT_name` by default, or `name` itself.
    No I/O.

    The unprefixed volume is chosen only if it exists and the load balancer has not created the prefixed one.
    In addition, either this project must already use it, or there must be no prefixed volume and the
    unprefixed one must belong to a Compose project or have no users.

    Args:
        name: The name in `--volume`.
        project: The load balancer's Compose project.
        volumes: The labels of all volumes on the engine, by volume name.
        users: The Compose projects whose replicas use the unprefixed volume.
    """
    project_volume = f"{project}_{name}"
    if name not in volumes or LABEL_PROJECT in volumes.get(project_volume, {}):
        return project_volume
    if project in users:
        return name
    # Naming another project's volume in full, or a manually created volume, is deliberate.
    is_intentional = compose_labels.LABEL_PROJECT in volumes[name] or not users
    return name if is_intentional and project_volume not in volumes else project_volume


class ComposeVolumeResolver:
    """Translates a fleet's `--volume` names into Docker volume names, and creates the volumes.

    Args:
        project: The load balancer's Compose project, or an empty string to use names without a project
            prefix.
        unprefixed: The volumes that the saved state is known to name without that prefix.
    """

    def __init__(self, docker: Docker, fleet: str, project: str, unprefixed: Collection[str] = ()) -> None:
        self._docker = docker
        self._fleet = fleet
        self._project = project
        self._unprefixed = unprefixed
        self._resolved: dict[str, str] = {}
        self._lock = asyncio.Lock()

    async def resolve_binds(self, spec: ServiceSpec) -> list[str]:
        """Return a replica's mounts as `SOURCE:TARGET` strings, with each volume name translated to its name
        in Docker. May raise `BackendError`.
        """
        parts = [volume.split(":", 1) for volume in spec.volumes if ":" in volume]
        return [f"{await self._resolve_source(name)}:{target}" for name, target in parts]

    async def predict_source(self, name: str) -> str:
        """Return the name in Docker of a mount's source, and create nothing. May raise `BackendError`."""
        if self._is_literal(name):
            return name
        async with engine_call(f"find the volume '{name}'"):
            listed = await engine_api.list_volumes(self._docker)
            volumes = {volume["Name"]: volume["Labels"] for volume in listed}
            users = await self._find_users(name, volumes.values())
        return resolve_volume_name(name, self._project, volumes, users)

    def _is_literal(self, name: str) -> bool:
        return not self._project or name.startswith(("/", f"{self._project}_"))

    async def _resolve_source(self, name: str) -> str:
        if self._is_literal(name):
            return name
        async with self._lock, engine_call(f"find the volume '{name}'"):
            if name not in self._resolved:
                self._resolved[name] = await self._choose_volume(name)
        return self._resolved[name]

    async def _choose_volume(self, name: str) -> str:
        """Return the Docker volume to use for a `--volume` name. The choice is recorded in volume labels, so
        that it stays the same after a restart.
        """
        project = self._project
        chosen = await self.predict_source(name)
        if chosen == name:
            await self._create(f"loadbalancer-{project}-uses-{name}", {LABEL_USES: name})
            reason = (
                f"a volume with this exact name exists; the project-scoped name would be {project}_{name}"
            )
        else:
            await self._create(
                chosen, {compose_labels.LABEL_PROJECT: project, compose_labels.LABEL_VOLUME: name}
            )
            reason = f"'{name}' refers to the project-scoped volume, as in Docker Compose"
        log.info("volume in use", code=LogCode.VOLUME_IN_USE, volume=chosen, reason=reason)
        return chosen

    async def _find_users(self, name: str, volumes: Collection[Labels]) -> set[str]:
        """Return the Compose projects whose replicas use a volume. The fleet name of a replica is taken as
        its project name.
        """
        users = {labels[LABEL_PROJECT] for labels in volumes if labels.get(LABEL_USES) == name}
        for container in await engine_api.list_containers(
            self._docker, all=True, filters={"label": [LABEL_FLEET], "volume": [name]}
        ):
            fleet = container["Labels"][LABEL_FLEET]
            users.add(self._project if fleet == self._fleet else fleet.partition(".")[0])
        if name in self._unprefixed:
            users.add(self._project)
        return users

    async def _create(self, name: str, labels: Labels) -> None:
        """Create a volume. An existing one is left unchanged."""
        config: VolumeRequest = {"Name": name, "Labels": {LABEL_PROJECT: self._project, **labels}}
        await engine_api.create_volume(self._docker, config)
