"""Lists the Swarm objects of a fleet, and its parts on this node, for `loadbalancer destroy`."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from aiodocker import Docker

from loadbalancer.backends.docker.client import CALL_TIMEOUT_SECONDS, connect
from loadbalancer.backends.docker.removal import (
    check_no_leader,
    has_fleet_label,
    list_local_parts,
    make_engine_part,
)
from loadbalancer.backends.fleet_parts import FleetPart
from loadbalancer.backends.swarm.client import swarm_call
from loadbalancer.backends.swarm.config_leader_lock import open_config_lock

POLL_INTERVAL_SECONDS = 0.2


@asynccontextmanager
async def find_swarm_parts(folder: Path, fleet: str, grace: float) -> AsyncIterator[list[FleetPart]]:
    """Yield the parts of the fleet in the order of their removal. See `find_docker_parts`."""
    lock, _ = await open_config_lock(fleet, in_container=False, port=0, key="")
    await check_no_leader(lock, fleet)

    async with connect() as docker:
        async with swarm_call("list the objects of the fleet"):
            parts = [
                make_engine_part(
                    f"service {service['Spec']['Name']}",
                    partial(_remove_service, docker, service["ID"]),
                    grace + CALL_TIMEOUT_SECONDS,
                )
                for service in await docker.services.list()
                if has_fleet_label(service["Spec"]["Labels"], fleet)
            ]
            parts += [
                make_engine_part(
                    f"config {config['Spec']['Name']}", partial(docker.configs.delete, config["ID"])
                )
                for config in await docker.configs.list()
                if has_fleet_label(config["Spec"]["Labels"], fleet)
            ]
            parts += await list_local_parts(docker, folder, fleet)

        yield parts


async def _remove_service(docker: Docker, id: str) -> None:
    """Remove a service, and wait for its tasks, because the fleet's network cannot be removed before."""
    await docker.services.delete(id)
    while any(task["ServiceID"] == id for task in await docker.tasks.list()):  # noqa: ASYNC110
        await asyncio.sleep(POLL_INTERVAL_SECONDS)
