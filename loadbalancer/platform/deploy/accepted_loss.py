"""Tells the backend which containers a change has removed with consent, so that it need not keep their data.

The consent holds only for the change that has brought it, and only if the containers have left in the end. It
is not stored: after a restart in between, they are kept like any others with data.
"""

from loadbalancer.api.consent import accepts
from loadbalancer.fleet.core import ReplicaPool
from loadbalancer.fleet.model.backend import DataSupport
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.platform.state.changes import ChangeStage
from loadbalancer.platform.state.desired import DesiredService


class AcceptedLoss:
    """The containers of one service whose data the latest change may take off the site."""

    def __init__(self, backend: DataSupport, pool: ReplicaPool[DesiredService]) -> None:
        self._backend = backend
        self._pool = pool
        self._instances: list[Instance] = []
        self._earlier_ids = 0, 0

    def record(self, consent: str) -> None:
        """Take the parameter `consent` of a change that is about to begin."""
        members = self._pool.replica_set.all_members() if accepts(consent, self._pool.name, "data") else ()
        self._instances = [instance for replica in members for instance in replica.instances if instance.id]
        self._earlier_ids = self._get_latest_ids()

    async def step(self) -> None:
        """Pass on the containers that have left, if the change has ended."""
        if not self._instances or self._get_latest_ids() == self._earlier_ids or self._is_changing():
            return

        instances, self._instances = self._instances, []
        await self._backend.accept_loss([instance.id for instance in instances if not self._stays(instance)])

    def _stays(self, instance: Instance) -> bool:
        """Return whether the instance's container serves, or will start again after a failed change."""
        version = self._pool.store.desired.current_version
        is_member = any(
            replica.identity == instance.identity for replica in self._pool.replica_set.all_members()
        )
        return is_member and version is not None and instance.version.shares_replicas_with(version)

    def _get_latest_ids(self) -> tuple[int, int]:
        desired = self._pool.store.desired
        return desired.latest.id if desired.latest else 0, desired.change.id if desired.change else 0

    def _is_changing(self) -> bool:
        desired = self._pool.store.desired
        is_edited = desired.change is not None and desired.change.stage is ChangeStage.RUNNING
        return is_edited or desired.in_progress is not None or self._pool.replica_count.is_pending
