"""Reports the files of old replicas that a backend has saved, because a new mount would hide them."""

from collections import defaultdict

from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.config.values.mounts import Mount
from loadbalancer.fleet.model.container_data import LateCopyObserver, SeparateCopy
from loadbalancer.fleet.state.store import StateStore
from loadbalancer.platform.state.deployment import Deployment
from loadbalancer.platform.state.desired import DesiredFleet


class LateCopies(LateCopyObserver):
    """The notes about one service's copies. After a restart, only the log names the earlier ones."""

    def __init__(self, store: StateStore[DesiredFleet]) -> None:
        self._store = store
        self._notes: defaultdict[int, list[str]] = defaultdict(list)
        """The notes, by the ID of their deployment."""

    def get_next_version(self) -> ServiceVersion | None:
        desired = self._store.desired
        if (deployment := desired.in_progress) is None:
            return desired.current_version
        return desired.find_version(deployment.target)

    def record_copy(self, mount: Mount, copy: SeparateCopy) -> None:
        desired = self._store.desired
        if (deployment := desired.in_progress or desired.latest) is None:
            return

        self._notes[deployment.id].append(
            f"{copy.replica} had files in {mount.target} that neither {mount.source} nor a backup has; only "
            f"a version that mounts {mount.source} shows them after you add them; {copy.describe_remedy()}"
        )

    def list_notes(self, deployment: Deployment) -> list[str]:
        """Return the notes of a deployment that has ended. Until then, there are none, because a client
        prints all notes again whenever they change.
        """
        in_progress = self._store.desired.in_progress
        if in_progress is not None and in_progress.id == deployment.id:
            return []
        return self._notes.get(deployment.id, [])
