"""The part of a service's desired state that says which configuration is in effect, and how its latest change
has ended. No I/O.
"""

from typing import Self

from loadbalancer.config.diff import diff_part
from loadbalancer.config.request_settings import RequestSettings
from loadbalancer.config.service_config import ServiceConfig
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.state.replicas import DesiredReplicas
from loadbalancer.platform.state.changes import ChangeStage, ConfigChange, UnversionedChange
from loadbalancer.platform.state.deployment import (
    Deployment,
    RollbackCause,
)
from loadbalancer.platform.state.version_settings import SettingsByVersion, VersionSettings


class DesiredConfiguration(DesiredReplicas):
    """The replicas of one service, with its configuration. `DesiredService` adds the deployments.

    Args:
        settings: The request settings of each version, by number.
        change: The latest configuration change, or None if none is recorded yet.
        unversioned_change: The latest change, if it is more recent than every deployment.
        is_removed: Whether `down` or `apply` has removed the service, and no change has succeeded since. It
            keeps its versions, but none of them may run.
        config: The configuration that has taken effect. Only differences from it are deployed.
        applied_worker_counts: The configured counts that have taken effect.
    """

    settings: SettingsByVersion = {}  # noqa: RUF012 (pydantic copies it)
    change: ConfigChange | None = None
    unversioned_change: UnversionedChange | None = None
    is_removed: bool = False
    config: ServiceConfig | None = None
    applied_worker_counts: dict[str, int] = {}  # noqa: RUF012

    @property
    def applied(self) -> ServiceSpec | None:
        """The spec in `config`. After `deploy` or `rollback`, the current version has another one."""
        return self.config.spec if self.config else None

    @property
    def runnable_number(self) -> int | None:
        """The number of the version that runs outside a deployment, or None if nothing may run."""
        return None if self.is_removed else self.current

    # Request settings

    def get_settings(self, number: int | None) -> RequestSettings:
        """Return the request settings of a version. One without its own has those of the current version."""
        for candidate in (number, self.current):
            stored = self.settings.get(candidate or 0)
            if stored is not None and not stored.is_inherited:
                return stored.effective
        return self.config.settings if self.config else RequestSettings()

    def with_settings(self, number: int, settings: VersionSettings) -> Self:
        return self.model_copy(update={"settings": {**self.settings, number: settings}})

    def diff_settings(self, old: int | None, new: int | None) -> list[str]:
        """Return the keys of the request settings in which two versions differ."""
        return [*diff_part(self.get_settings(old), self.get_settings(new))]

    # Configuration changes

    def list_kept_controls(self) -> list[str]:
        """Return the keys of the access controls that a rollback has kept for the current version."""
        stored = self.settings.get(self.current or 0)
        return stored.kept_controls if stored else []

    def list_missing_fields(self, number: int | None) -> list[str]:
        """Return the fields that the latest change has edited, and that version `number` lacks."""
        if self.change is None:
            return []
        return self.change.list_missing_fields(self.find_version(number), self.get_settings(number))

    def with_change(self, change: ConfigChange | None) -> Self:
        return self.model_copy(update={"change": change})

    def finish_change(self) -> Self:
        """Return a copy of this state in which the change has ended, as the current version decides. If it is
        done, its whole configuration takes effect.
        """
        change = self.change
        if change is None:
            return self

        if self.list_missing_fields(self.current):
            reason = (
                f"version {self.current} has taken its place"
                if self.current
                else "the service has no version"
            )
            return self.with_change(change.fail(reason, change.deployment))

        desired = self._apply_configuration(change.config).with_change(change.succeed())
        if change.deployment is None and change.operation_keys:
            edit = UnversionedChange(
                started_at=change.started_at, group=change.group, keys=change.operation_keys
            )
            desired = desired.model_copy(update={"unversioned_change": edit})
        return desired.model_copy(update={"is_removed": False})

    def fail_change(self, reason: str) -> Self:
        """Return a copy of this state in which the change has failed without a deployment."""
        change = self.change
        if change is None:
            return self
        failure = UnversionedChange(started_at=change.started_at, group=change.group, has_failed=True)
        return self.model_copy(update={"change": change.fail(reason), "unversioned_change": failure})

    def _follow_ended_deployment(self, record: Deployment) -> Self:
        change = self.change
        if change is None or change.stage is ChangeStage.DONE:
            return self

        if change.is_waiting_for(record.id):
            if record.cause == RollbackCause.SHUTDOWN:  # The next start deploys the change.
                return self.with_change(change.wait_for(None))
            if record.cause == RollbackCause.OTHER_SERVICE_FAILED:
                return self.with_change(change.fail(record.reason or "", record.id))
            if record.has_failed:
                reason = f"version {record.new} has failed: {record.reason}"
                return self.with_change(change.fail(reason, record.id))
            return self.finish_change()

        if change.stage is ChangeStage.RUNNING or record.has_failed or not self.runnable_number:
            return self

        # `deploy` can supply what a failed or aborted change lacks, including a first version. A change that
        # edits no field has failed for a reason that no version removes.
        lacked_version = bool(change.fields) or not record.old
        if lacked_version and not self.list_missing_fields(self.current):
            return self.finish_change().model_copy(update={"unversioned_change": None})
        return self

    def apply_worker_counts(self, options: ServiceSpec) -> Self:
        """Return a copy of this state with the configured counts that have changed since they were last
        applied. The other counts stay, so that `scale` is not undone.
        """
        configured = {process.name: process.replicas for process in options.processes}
        known = {*configured, *(name for version in self.versions for name in version.spec.process_types)}
        counts = {name: count for name, count in self.worker_counts.items() if name in known}
        counts.update(item for item in configured.items() if item not in self.applied_worker_counts.items())
        if options.procfile:  # A type outlives its table, and returns to the default count.
            counts.update(dict.fromkeys(self.applied_worker_counts.keys() - configured.keys(), 1))
        return self.model_copy(update={"worker_counts": counts, "applied_worker_counts": configured})

    def _apply_configuration(self, config: ServiceConfig) -> Self:
        desired = self.apply_worker_counts(config.spec)

        # A count of 0 normally stays, because a user has set it. But if autoscaling has left it, no request
        # would ever start a replica again. The change's own deployment may have woken a single one.
        was_asleep = not self.members or (self.change is not None and self.change.had_no_replicas)
        was_autoscaled = self.config is not None and self.config.operation.target_concurrency
        if was_asleep and was_autoscaled and not config.operation.target_concurrency:
            desired = desired.model_copy(update={"applied_replicas": 0})

        return desired.model_copy(update={"config": config})
