"""One service's part in a change that it shares with other services.

Each service deploys on its own, but stops short of the update that makes its change final. When all have got
that far, they finish. If one fails, the others return, as they would after a failure of their own.
`platform.plan.change_groups` makes that decision, and this module carries it out.
"""

from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.state.store import StateStore
from loadbalancer.platform.deploy.deployer import Deployer
from loadbalancer.platform.deploy.own_data import has_own_data
from loadbalancer.platform.deploy.run import DeploymentRun
from loadbalancer.platform.deploy.runner import RolloutRunner
from loadbalancer.platform.state import reconfiguration
from loadbalancer.platform.state.deployment import RollbackCause
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.rollback import RollbackRequest


class GroupFollower:
    """Applies the latest `GroupDecision` to the service's change."""

    def __init__(
        self,
        replica_set: ReplicaSet,
        store: StateStore[DesiredService],
        runner: RolloutRunner,
        deployer: Deployer,
    ) -> None:
        self._replica_set = replica_set
        self._store = store
        self._runner = runner
        self._deployer = deployer

    async def step(self) -> None:
        if self._mark_group_served(self._store.desired) is not self._store.desired:
            await self._store.update(self._mark_group_served)

        if self._runner.decision.failure and self._deployer.is_preparing:
            await self._store.update(self._cancel_preparation)

        run = self._runner.run
        if run is not None and run.decision.failure and run.state_machine.is_rolling_forward:
            await self._follow_failure(run)

        if self._end_waiting_change(self._store.desired) is not self._store.desired:
            await self._store.update(self._end_waiting_change)

    def _mark_group_served(self, desired: DesiredService) -> DesiredService:
        """Store that the failed change has served somewhere, so that a start retries it in no service."""
        change = desired.change
        if change is None or change.has_group_served or change.group != self._runner.group:
            return desired
        if not self._runner.decision.has_served:
            return desired
        return desired.with_change(change.model_copy(update={"has_group_served": True}))

    def _cancel_preparation(self, desired: DesiredService) -> DesiredService:
        """Stop preparing a version whose change has failed elsewhere, so that no needless migration begins.

        A migration that has begun runs to its end, because half of one is worse. The rollout then returns.
        """
        record = desired.preparing
        decision = self._runner.decision
        if record is None or record.cause or not decision.failure or self._deployer.is_migrating:
            return desired
        if desired.change is None or not desired.change.is_waiting_for(record.id):
            return desired

        if decision.is_aborted:
            return self._deployer.plan_rollback(desired, RollbackRequest())
        cause = RollbackCause.OTHER_SERVICE_FAILED
        return desired.record(record.update(record.since, reason=decision.failure, cause=cause))

    def _end_waiting_change(self, desired: DesiredService) -> DesiredService:
        """Finish or fail a change that needs no version, once the other services have decided it."""
        change = desired.change
        group = self._runner.group
        if change is None or not change.is_waiting_for(None) or not group or change.group != group:
            return desired

        decision = self._runner.decision
        if decision.is_aborted:
            return desired.with_change(change.abort())
        if decision.failure:
            return desired.fail_change(decision.failure)
        if decision.may_finish:
            return reconfiguration.finish_without_deployment(desired)
        return desired

    async def _follow_failure(self, run: DeploymentRun) -> None:
        if self._store.desired.preparing is not None:
            return  # A later change is about to take this one's place.

        if run.decision.is_aborted:
            await self._deployer.roll_back(RollbackRequest())
            return

        if self._has_written_own_data(run):
            reason = "has already run on its own data, which the old one may no longer be able to read"
        elif self._has_worked_since_cold_start(run):
            reason = "has been in use since the restart, and the old one may not see what it has written"
        else:
            run.state_machine.record_group_failure(run.decision.failure)
            return

        note = (
            f"{self._replica_set.name or 'the service'} stays at version {run.new.number} although "
            f"{run.decision.failure}, because that version {reason}"
        )

        def keep(desired: DesiredService) -> DesiredService:
            record = desired.running
            if record is None or record.id != run.record.id:
                return desired
            return desired.record(record.update(record.since, note=note))

        await self._store.update(keep)

    def _has_worked_since_cold_start(self, run: DeploymentRun) -> bool:
        """Return whether the new version may have written to data that was moved during a restart."""
        if run.keeps_replicas or self._store.desired.is_removed:
            return False
        return run.state_machine.is_edit_final and bool(self._replica_set.all_members())

    def _has_written_own_data(self, run: DeploymentRun) -> bool:
        """Return whether the new version has run on data of its own, as a database does.

        A service that returns after `down` has no old version to go back to, and simply stops again.
        """
        if run.keeps_replicas or self._store.desired.is_removed:
            return False

        config = self._runner.switch.effective
        for replica in self._replica_set.all_replicas:
            # A replica without an old instance, as after a reboot, has the new version from the start. A
            # rollback would first let it come up, and then run the old version on the data that it leaves.
            # An instance that the backend is still creating counts too, because it may start at any moment.
            started = [replica.version, *(instance.version for instance in replica.instances)]
            for version in started:
                if version.number == run.new.number and has_own_data(version.spec, config):
                    return True
        return False
