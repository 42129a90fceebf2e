"""Marks the services of a load balancer that no longer runs as removed, and keeps their versions.

The next load balancer would otherwise start the last version first, whatever has happened to the data since.
`up` runs this module in the load balancer's image, because the engine may be on another machine.
"""

import asyncio
import sys
from contextlib import nullcontext

from loadbalancer.backends.docker.client import connect
from loadbalancer.backends.docker.removal import check_no_leader
from loadbalancer.backends.docker.state.store import VolumeStorage
from loadbalancer.backends.docker.state.volume_leader_lock import open_volume_lock
from loadbalancer.errors import BackendError
from loadbalancer.platform.control.earlier_state import EarlierState
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.service_list import STATE_SERVICE_NAME, DesiredServiceList


async def retire_services(fleet: str) -> None:
    """Update the saved state of `fleet`. This can be repeated, and may raise `BackendError`."""
    lock, _ = await open_volume_lock(fleet, in_container=False, port=0, key="")
    await check_no_leader(lock, fleet)
    async with connect() as docker:
        storage = VolumeStorage(docker, f"{fleet}.{STATE_SERVICE_NAME}")
        if (state := await DesiredServiceList.load(storage)) is None:
            return

        # No load balancer of an earlier release is left, so this write commits the upgrade of its state.
        earlier = EarlierState(fleet, lambda name: nullcontext(VolumeStorage(docker, name)))
        if texts := await earlier.find():
            await earlier.write_copy(texts)

        has_versions = {
            entry.name: await _keep_if_served(VolumeStorage(docker, f"{fleet}.{entry.name}"))
            for entry in state.services
        }
        await storage.write_state(
            state.with_services((), state.given).without_services(has_versions).serialize()
        )


async def _keep_if_served(storage: VolumeStorage) -> bool:
    """Delete a service's state unless one of its versions has served, and return whether it was kept."""
    saved = await DesiredService.load(storage)
    if saved is not None and saved.served:
        return True
    await storage.write_state("")
    return False


if __name__ == "__main__":
    try:
        asyncio.run(retire_services(sys.argv[1]))
    except BackendError as error:
        sys.exit(f"{error}; to start without the earlier versions, run `down` for this project")
