"""Keeps autoscaling from removing a container that has data outside its volumes.

Looking into a container may take many seconds. The check therefore runs in a task of its own, so that the
autoscaler can still react to a burst of requests meanwhile.
"""

import asyncio
from collections.abc import Awaitable, Callable

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.api.problems import Problem, Remedies
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.options import PoolOptions
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.replica_manager import ReplicaManager
from loadbalancer.util.tasks import BackgroundTasks

_RECHECK_SECONDS = 60.0
"""How soon a container that was kept is checked again. Its data may have been deleted meanwhile."""

log = structlog.get_logger(__name__)


class ScaleDownCheck:
    """Finds the replicas that the autoscaler may remove, and remembers why it has to keep the others."""

    def __init__(self, replica_set: ReplicaSet, replica_manager: ReplicaManager) -> None:
        self.find_data_loss: Callable[[Replica], Awaitable[Problem | None]] | None = None
        """Returns which data the removal of a replica would discard. Without it, nothing is checked."""

        self._replica_set = replica_set
        self._replica_manager = replica_manager
        self._log = log.bind(service=replica_set.name) if replica_set.name else log
        self._clock = asyncio.get_running_loop().time

        self._tasks = BackgroundTasks()
        self._task: asyncio.Task[list[Replica]] | None = None
        self._inputs: tuple[object, ...] = ()
        """Everything on which the result of the latest check depends."""
        self._recheck_at = 0.0
        self._losses: dict[Instance, tuple[PoolOptions, Problem]] = {}
        """The data that was found in each instance, with the options under which it counted as data."""

    async def list_removable(self, count: int) -> list[Replica]:
        """Return the replicas that may leave so that `count` remain, without waiting for a check.

        The list is empty until a check has ended. Its result is returned only once, because it ages.
        """
        members = self._replica_set.members()
        if self.find_data_loss is None:
            return members

        inputs = (count == 0, self._list_instances(), self._replica_set.options)
        if inputs != self._inputs:
            await self.reset()
            self._inputs = inputs

        if self._task is None and self._clock() >= self._recheck_at:
            self._task = self._tasks.start(self._check(count, self.find_data_loss), "scale-down check")
        if self._task is None or not self._task.done():
            return []

        task, self._task = self._task, None
        self._recheck_at = self._clock() + _RECHECK_SECONDS
        return [] if task.cancelled() or task.exception() else task.result()

    async def reset(self) -> None:
        """Discard the running check, because a request may write a file that it has missed."""
        self._task, self._inputs, self._recheck_at = None, (), 0.0
        await self._tasks.cancel()

    async def _check(
        self, count: int, find_data_loss: Callable[[Replica], Awaitable[Problem | None]]
    ) -> list[Replica]:
        # Only the replicas that would leave are checked. If one has to stay, another may leave in its place.
        kept: list[Replica] = []
        removable: list[Replica] = []
        while unchecked := [
            replica
            for replica in self._replica_manager.choose_for_scale_down(count, kept)
            if replica not in removable
        ]:
            losses = await asyncio.gather(*map(find_data_loss, unchecked))
            for replica, loss in zip(unchecked, losses, strict=True):
                (kept if loss else removable).append(replica)
                self._record(replica, loss)

        self._replica_set.control_requested.set()
        return removable

    def _record(self, replica: Replica, loss: Problem | None) -> None:
        known = self._get_current_losses()
        if loss and known.keys().isdisjoint(replica.instances):
            self._log.warning(
                f"autoscaling does not stop {replica.hostname}",
                code=LogCode.SCALE_DOWN_REFUSED,
                reason=loss.summary,
                remedy=Remedies(*loss.remedies),
            )

        self._losses = {
            instance: found for instance, found in known.items() if instance not in replica.instances
        }
        if loss:
            self._losses |= dict.fromkeys(replica.instances, (self._replica_set.options, loss))

    def list_kept(self) -> dict[str, Problem]:
        """Return the data that keeps each replica running, by hostname."""
        losses = self._get_current_losses()
        return {instance.identity.hostname: loss for instance, (_, loss) in losses.items()}

    def _get_current_losses(self) -> dict[Instance, tuple[PoolOptions, Problem]]:
        # Any change of the options may be the remedy.
        return {
            instance: found
            for instance in self._list_instances()
            if (found := self._losses.get(instance)) and found[0] is self._replica_set.options
        }

    def _list_instances(self) -> list[Instance]:
        return [instance for replica in self._replica_set.members() for instance in replica.instances]
