"""Saves a desired state in the Swarm, for as long as the load balancer's stack exists."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from aiodocker import Docker

from loadbalancer.backends.docker import client
from loadbalancer.backends.docker.network import inspect_own_container
from loadbalancer.backends.docker.state.store import LABEL_DOCUMENT, EngineStateStore
from loadbalancer.backends.swarm.client import swarm_call
from loadbalancer.backends.swarm.own_task import OwnTask
from loadbalancer.backends.swarm.state_store import ConfigObjectStore
from loadbalancer.fleet.model.storage import StateStorage
from loadbalancer.migrations.state_records import convert_records


class ConfigStorage(EngineStateStore, StateStorage):
    """The storage of the Swarm backend. For its records, see `migrations.state_records`."""

    def __init__(self, docker: Docker, fleet: str, own_task: OwnTask) -> None:
        self._configs = ConfigObjectStore(docker, fleet, own_task.stack_label)
        super().__init__(self._configs)
        self._docker = docker
        self._fleet = fleet
        self._own_task = own_task
        self._may_have_records = True

    async def read_state(self) -> str:
        stored = await self.read()
        if stored or not self._may_have_records:
            return stored

        async with swarm_call("read the saved state"):
            records = await self._configs.list_records()
        return convert_records([*records.values()], replica_labels={})

    async def write_state(self, text: str) -> None:
        async with swarm_call("save the desired state"):
            if await self._own_task.is_stopping():
                return  # `docker stack rm` is removing the stack's objects, and would miss a new one.
        await self.write(text)
        if self._may_have_records:
            async with swarm_call("save the desired state"):
                for config in await self._configs.list_records():
                    with client.ignore_not_found():
                        await self._docker.configs.delete(config)
            self._may_have_records = False

    @property
    def reset_command(self) -> str:
        return f"docker config rm $(docker config ls --quiet --filter label={LABEL_DOCUMENT}={self._fleet})"


@asynccontextmanager
async def open_config_storage(
    name: str, fence: client.Fence, *, in_container: bool
) -> AsyncIterator[StateStorage]:
    """Yield a storage that has its own connection to the Swarm manager."""
    async with client.connect(fence) as docker:
        async with swarm_call("use Docker Swarm"):
            await docker.nodes.list()  # This call succeeds only on a manager.
            details = await inspect_own_container(docker) if in_container else None
        yield ConfigStorage(docker, name, OwnTask(docker, details))
