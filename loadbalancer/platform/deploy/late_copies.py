"""Reports the files of old replicas that a backend has saved, because a new mount would hide them."""

from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.config.values.mounts import Mount
from loadbalancer.fleet.model.container_data import LateCopyObserver, SeparateCopy
from loadbalancer.fleet.state.store import StateStore
from loadbalancer.platform.state.desired import DesiredService


class LateCopies(LateCopyObserver):
    """Records the copies of one service with the deployment that has caused them."""

    def __init__(self, store: StateStore[DesiredService]) -> None:
        self._store = store

    def get_next_version(self) -> ServiceVersion | None:
        desired = self._store.desired
        if (deployment := desired.in_progress) is None:
            return desired.current_version
        return desired.find_version(deployment.target)

    async def record_copy(self, mount: Mount, copy: SeparateCopy) -> None:
        note = (
            f"{copy.replica} had files in {mount.target} that neither {mount.source} nor a backup has; only "
            f"a version that mounts {mount.source} shows them after you add them; {copy.describe_remedy()}"
        )
        await self._store.update(lambda desired: desired.add_late_copy(note))
