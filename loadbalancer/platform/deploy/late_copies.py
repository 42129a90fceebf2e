"""Tells a backend which mounts a stopping replica lacks, and tells the user which files it has set aside."""

from collections import defaultdict

from loadbalancer.config.service_spec import ServiceSpec, get_spec
from loadbalancer.config.values.mounts import Mount, list_added_mounts
from loadbalancer.fleet.model.container_data import MountObserver, SeparateCopy
from loadbalancer.fleet.state.store import StateStore
from loadbalancer.platform.state.deployment import Deployment
from loadbalancer.platform.state.desired import DesiredFleet


class LateCopies(MountObserver):
    """The copies that one service's deployments and rollbacks have made of their old replicas' files."""

    def __init__(self, store: StateStore[DesiredFleet]) -> None:
        self._store = store
        self._copies: defaultdict[int, list[SeparateCopy]] = defaultdict(list)
        """The copies, by the ID of their deployment."""

    def list_lacking_mounts(self, spec: ServiceSpec) -> list[Mount]:
        desired = self._store.desired
        deployment = desired.in_progress
        upcoming = desired.find_version(deployment.target) if deployment else desired.current_version
        return list_added_mounts(spec.volumes, get_spec(upcoming).volumes)

    def record_copy(self, copy: SeparateCopy) -> None:
        desired = self._store.desired
        if (deployment := desired.in_progress or desired.latest) is not None:
            self._copies[deployment.id].append(copy)

    def describe(self, deployment: Deployment) -> list[str]:
        """Return a note for each copy of a deployment, once it has ended. A client prints every change."""
        in_progress = self._store.desired.in_progress
        if in_progress is not None and in_progress.id == deployment.id:
            return []

        return [
            f"{kept.volume} lacks the files that {kept.replica} had at its mount point, so neither the site "
            f"nor a backup has them; {kept.describe_remedy()}"
            for kept in self._copies.get(deployment.id, ())
        ]
