"""The Docker backend without a load balancer."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest import mock

from loadbalancer.backends.docker.backend import DockerBackend
from loadbalancer.backends.docker.containers import watcher as container_watcher
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.shared_secret import FleetToken
from loadbalancer.fleet.rules.reason_codes import Reason
from tests.support.docker.engine import SERVER_IMAGE
from tests.support.harness import WAIT_TIMEOUT


class DockerBackendRig(DockerBackend):
    """A backend that is open. Replicas are containers that do nothing, unless a test wants something else."""

    fleet: str
    adopted: Sequence[Instance]
    """What an earlier run has left."""
    _numbers: "itertools.count[int]"
    _versions: dict[ServiceSpec, ServiceVersion]

    def next_identity(self) -> ReplicaIdentity:
        """Return another replica: `FLEET-1`, `FLEET-2` …"""
        number = next(self._numbers)
        return ReplicaIdentity(f"{self.fleet}-{number}", number)

    async def launch(self, identity: ReplicaIdentity | None = None, **options: Any) -> Instance:
        """Start a replica.

        Args:
            identity: The replica; None: another one than before.
            options: Fields of its `ServiceSpec`.
        """
        service = ServiceSpec.model_validate({"image": SERVER_IMAGE, "command": "sleep 600", **options})
        if service not in self._versions:
            self._versions[service] = ServiceVersion(spec=service).with_image(await self.resolve(service))
        instance = Instance(identity or self.next_identity(), self._versions[service])
        await self.start(instance)
        return instance


@asynccontextmanager
async def open_backend(fleet: str, token: FleetToken | None = None) -> AsyncIterator[DockerBackendRig]:
    """Open the backend of a fleet, and close it after the block. It waits long for the last output."""
    backend = DockerBackendRig(fleet=fleet, in_container=False)
    backend.token = token
    backend.fleet, backend._numbers, backend._versions = fleet, itertools.count(1), {}
    with mock.patch.object(container_watcher, "LOG_TAIL_TIMEOUT_SECONDS", WAIT_TIMEOUT):
        await backend.open()
        try:
            backend.adopted = await backend.find_instances()
            yield backend
        finally:
            await backend.close()


async def wait_for_exit(instance: Instance) -> Reason:
    """Wait until a replica exits, and return the reason."""
    async with asyncio.timeout(WAIT_TIMEOUT):
        return await instance.wait_for_exit_reason(WAIT_TIMEOUT)


class StartTrigger:
    """Tells a replica to go on, so that nothing happens to it before its start is complete.

    Args:
        folder: An empty folder.
    """

    def __init__(self, folder: Path) -> None:
        folder.chmod(0o755)
        self._file = folder / "now"
        self.volume = f"{folder}:/cue:ro"
        """The value of `--volume` for the replica."""

    def wrap_script(self, script: str) -> str:
        """Return the command that runs a script, without single quotes, once it is told to."""
        return f"sh -c 'until test -e /cue/now; do sleep 0.05; done; {script}'"

    def fire(self) -> None:
        """Tell it."""
        self._file.touch()
