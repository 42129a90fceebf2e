"""Creates and drains replicas, so that the replica set follows the desired state from startup to shutdown."""

import random
from collections.abc import Collection, Sequence
from typing import Generic

from loadbalancer.config.service_spec import WEB, ServiceVersion
from loadbalancer.fleet.model.instance import Instance, ReplicaIdentity
from loadbalancer.fleet.model.process_plan import WorkerChanges, plan_workers
from loadbalancer.fleet.model.replacement import find_stop_problem
from loadbalancer.fleet.model.replica import (
    MembershipState,
    Replica,
)
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.model.version_source import VersionSource
from loadbalancer.fleet.reconcile.reconciler import Reconciler
from loadbalancer.fleet.rules.timing import RestartBackoff
from loadbalancer.fleet.state import adoption
from loadbalancer.fleet.state.replicas import DesiredT
from loadbalancer.fleet.state.store import StateStore
from loadbalancer.util.clock_and_random import WallClock


class ReplicaSetUpdater(Generic[DesiredT]):
    """Changes the replica set, but never the desired state. `ReplicaManager` describes the arguments."""

    def __init__(
        self,
        replica_set: ReplicaSet,
        store: StateStore[DesiredT],
        versions: VersionSource,
        rng: random.Random,
        wall_clock: WallClock,
    ) -> None:
        self._replica_set = replica_set
        self._store = store
        self._versions = versions
        self._rng = rng
        self._wall_clock = wall_clock

    def apply_state(self, desired: DesiredT) -> None:
        """Add and drain replicas so that the members match the desired state. The caller holds the lock."""
        replica_set = self._replica_set
        absent = {member.hostname: member for member in desired.members}

        leaving = [
            replica
            for replica in replica_set.replicas
            if replica.is_member and replica.hostname not in absent
        ]
        for replica in leaving:
            replica_set.drain(replica)

        # A replica that `/add` has started becomes a member. The members that are still absent are created.
        for replica in replica_set.replicas:
            if replica.should_run and absent.pop(replica.hostname, None) is not None:
                replica_set.admit(replica)
        for member in absent.values():
            identity = ReplicaIdentity(member.hostname, member.number)
            self._replica_set.add(
                self.create_replica(identity, desired.get_version(member.version)), "starting"
            )

        if leaving or absent:
            replica_set.publish()
        self._apply_workers(desired)

    def _apply_workers(self, desired: DesiredT) -> None:
        changes = self._plan_workers(desired)
        for worker in changes.removed:
            self._replica_set.drain(worker)
        for identity, version in changes.added.items():
            self._replica_set.add(self.create_replica(identity, version), "starting")
        if (current := desired.current_version) is not None:
            for worker in self._find_stray_workers():
                self._replica_set.set_target(worker, current)

    async def follow_process_types(self) -> None:
        """Add and remove workers as a rollout changes the process types that should run."""
        if self._plan_workers(self._store.desired) or self._find_stray_workers():
            async with self._replica_set.lock.write():
                self._apply_workers(self._store.desired)

    def _plan_workers(self, desired: DesiredT) -> WorkerChanges:
        replica_set, versions = self._replica_set, self._versions.process_versions
        if not replica_set.workers and versions.keys() <= {WEB}:
            return WorkerChanges()

        counts = dict(desired.worker_counts)
        for name, (version, wanted) in self._versions.resumed_workers.items():
            versions[name] = version
            counts[name] = wanted
        for name, limit in replica_set.gate.find_count_limits().items():
            counts[name] = min(counts.get(name, limit), limit)
        return plan_workers(replica_set.name, replica_set.all_replicas, versions, counts)

    def _find_stray_workers(self) -> list[Replica]:
        """Return the workers that no deployment moves to the current version, such as those adopted after a
        crash. One whose replacement has failed is left alone.
        """
        current = self._store.desired.current
        return [
            worker
            for worker in self._replica_set.workers
            if worker.is_member
            and worker.target.number != current
            and not (self._versions.is_running or (worker.failure and worker.serving_instance))
        ]

    def adopt(
        self,
        desired: DesiredT,
        found: Sequence[Instance],
        serving: Collection[str],
        reconciler: Reconciler,
    ) -> None:
        """At startup, create a replica for each member in `desired`, and give it its instances from `found`.

        Instances that belong to no member are stopped. Workers become members, and `apply_state` then removes
        those that are not wanted. `desired` must have a member for each instance to keep. The caller holds
        the lock.
        """
        members = {
            ReplicaIdentity(member.hostname, member.number): desired.get_version(member.version)
            for member in desired.members
        }
        for identity, version in (members | adoption.collect_workers(desired, found)).items():
            replica = self.create_replica(identity, version)
            instances = [instance for instance in found if instance.identity.hostname == identity.hostname]
            found = [instance for instance in found if instance not in instances]
            if (survivor := adoption.find_surviving_instance(replica.identity, instances, serving)) is None:
                replica.adopt_exit_reason(instances)
            self._replica_set.add(replica, "adopted" if instances else "starting")
            reconciler.adopt(replica, instances, survivor, serving)
        leaving = {instance.identity: instance.version for instance in found}  # These were being removed.
        for identity, version in leaving.items():
            replica = self.create_replica(identity, version, MembershipState.LEAVING)
            self._replica_set.add(replica, "adopted")
            reconciler.adopt(
                replica, [instance for instance in found if instance.identity == identity], None, ()
            )

    async def release_compose_workers(self) -> None:
        """Leave the workers of a Compose project running at shutdown. A command that is meant for them, such
        as `docker compose stop`, reaches them directly.
        """
        workers = [
            worker for worker in self._replica_set.workers if worker.is_member and worker.is_compose_worker
        ]
        if workers:
            async with self._replica_set.lock.write():
                for worker in workers:
                    self._replica_set.drain(worker, keep=True)
            await self.wait_until_removed(workers)

    def drain_all(self, *, keep: bool) -> None:
        """Drain all replicas at shutdown. With `keep`, the members' instances are left running. The caller
        holds the lock.
        """
        for replica in self._replica_set.all_replicas:
            self._replica_set.drain(replica, keep=keep and replica.is_member)
        self._replica_set.publish()

    async def stop_workers(self) -> None:
        """Stop all workers at shutdown, and wait until each is gone or has failed to stop."""
        async with self._replica_set.lock.write():
            workers = list(self._replica_set.workers)
            for worker in workers:
                self._replica_set.drain(worker)
        await self.wait_until_removed(workers)

    def create_replica(
        self,
        identity: ReplicaIdentity,
        version: ServiceVersion,
        membership: MembershipState = MembershipState.MEMBER,
    ) -> Replica:
        return Replica(
            identity,
            version,
            RestartBackoff(self._replica_set.options.timing, self._rng),
            membership,
            self._wall_clock,
        )

    async def wait_until_removed(self, leaving: Sequence[Replica]) -> list[str]:
        """Wait until the replicas are removed. Return an error message for each that cannot be stopped."""
        await self._replica_set.wait_until(
            lambda: all(
                replica.membership is MembershipState.GONE or find_stop_problem(replica)
                for replica in leaving
            )
        )
        remaining = [replica for replica in leaving if replica.membership is not MembershipState.GONE]
        return [
            f"{replica.hostname} has left the fleet but could not be stopped: {find_stop_problem(replica)}"
            for replica in remaining
        ]
