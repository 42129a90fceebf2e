"""The rules of a cold start: a deployment whose old version is stopped, as in a restart with an edit. No I/O.

The operator may have moved the data while the service was stopped, so only one version may ever write to it:

1. Until the edit has failed, the old version gets no request, and starts no worker or job.
2. Once a web replica of the new version serves, no failure undoes the edit.

This module says what may run, and `rollout` applies the second rule. `old_version` finds out whether a
failure is the edit's fault, and `state.failed_change` whether a start retries an edit that has failed.
"""

from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_set import PoolPhase, ReplicaSet
from loadbalancer.platform.deploy.run import DeploymentRun
from loadbalancer.platform.state.deployment import DeploymentStage, RollbackCause
from loadbalancer.platform.state.desired import DesiredService


class ColdStartRules:
    """Applies the rules to one service at one moment. Outside a cold start, they allow everything."""

    def __init__(self, replica_set: ReplicaSet, desired: DesiredService, run: DeploymentRun | None) -> None:
        self._replica_set = replica_set
        self._desired = desired
        self._run = run if run is not None and run.record.is_cold_start else None

    def applies_now(self) -> bool:
        """Return whether a configuration change is a cold start if it begins now."""
        desired = self._desired
        old = desired.find_version(desired.runnable_number)
        if old is None or old.number not in desired.served or old.spec.upstream:
            return False

        web = self._replica_set.members()
        if self.is_undecided:
            return not any(replica.serving_instance for replica in web)

        if self._replica_set.phase is not PoolPhase.OPENING:
            return False
        return not any(replica.live_instances for replica in web or self._replica_set.all_members())

    @property
    def is_preparing(self) -> bool:
        """Whether no version may run, because the new one waits for its image or its pre-deploy commands."""
        record = self._desired.latest
        if record is None or not record.is_cold_start:
            return False

        # A shutdown ends the preparation, but the next start repeats it.
        if self._replica_set.phase is PoolPhase.CLOSING and record.cause == RollbackCause.SHUTDOWN:
            return True
        return record.stage is DeploymentStage.PREPARING

    @property
    def is_undecided(self) -> bool:
        """Whether the edit has neither served nor failed yet."""
        if self.is_preparing:
            return True
        if self._run is None:
            return False

        machine = self._run.state_machine
        return machine.is_rolling_forward and not machine.is_new_version_trusted

    def may_work(self, version: ServiceVersion) -> bool:
        """Return whether an instance of `version` may begin to take requests or tasks."""
        return not self.is_preparing and (self._run is None or version.number == self._run.target_number)

    def may_start(self, replica: Replica) -> bool:
        """Return whether a replica may start an instance of its target version."""
        # A web instance does nothing until it is promoted, whereas a worker begins at once.
        if not replica.is_worker:
            return not self.is_preparing
        if not self.may_work(replica.target):
            return False
        if self._run is None or not self.is_undecided:
            return True

        # Workers wait for the page check, unless the web process does not start. It may need one of them.
        return self._run.has_passed_check or any(web.is_recovering for web in self._replica_set.members())
