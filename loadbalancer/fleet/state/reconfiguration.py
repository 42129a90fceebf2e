"""Records a configuration change in a fleet's desired state. No I/O.

These transitions start a change. `DesiredFleet.record` ends it together with its deployment, in one update.
"""

from dataclasses import dataclass, field
from typing import Self

from loadbalancer.config.access_controls import Controls
from loadbalancer.config.service_spec import ServiceSpec, get_spec
from loadbalancer.fleet.model.options import FleetOptions
from loadbalancer.fleet.state import config_merge
from loadbalancer.fleet.state.changes import ChangeStage, ConfigChange
from loadbalancer.fleet.state.desired import DesiredFleet
from loadbalancer.fleet.state.version_plan import VersionPlan, VersionRequest, plan_version


@dataclass(frozen=True, slots=True, kw_only=True)
class ConfigRequest:
    """What a configuration asks of one fleet. `FleetOptions` describes the fields that come from it.

    Args:
        force: Whether to undo what `deploy` and `rollback` have changed.
        has_other_code: Whether the configured tag or folder holds other code than the running version.
    """

    spec: ServiceSpec
    fingerprint: str = field(repr=False)
    controls: Controls = field(default_factory=dict, repr=False)
    persist: tuple[str, ...] = ()
    project: str = ""
    commit: str | None = None
    commit_subject: str | None = None
    is_leaving: bool = False
    force: bool = False
    has_other_code: bool = False

    @classmethod
    def from_options(cls, options: FleetOptions) -> Self:
        return cls(
            spec=options.service,
            fingerprint=options.fingerprint,
            controls=options.controls,
            persist=options.persist,
            project=options.project,
            commit=options.commit,
            commit_subject=options.commit_subject,
            is_leaving=options.is_leaving,
        )

    def to_version_request(self) -> VersionRequest:
        return VersionRequest(
            spec=self.spec,
            force=self.force,
            keeps_variables=bool(self.project),  # Unlike `apply --force`, `up` deletes no variable.
            resolves_image=self.has_other_code,
            copies_folder=self.has_other_code,
            commit=self.commit,
            commit_subject=self.commit_subject,
        )


def find_change(desired: DesiredFleet, request: ConfigRequest) -> ConfigChange | None:
    """Return the record of the change for `request`, or None if the latest change is another one."""
    change = desired.change
    is_same = change and (change.fingerprint, change.spec) == (request.fingerprint, request.spec)
    return change if is_same else None


def needs_attempt(desired: DesiredFleet, request: ConfigRequest) -> bool:
    """Return whether `request` is new or forced, or its change may be tried again now."""
    if request.force:
        return True
    if request.is_leaving:
        return False
    if (change := find_change(desired, request)) is None:
        return True
    if change.stage is ChangeStage.FAILED:
        if desired.current and request.project:
            # Only `up` retries. A start would run migrations unattended, and replace Compose's containers.
            return False
        # A retry would build on the deployment in progress, and take it down if it failed again.
        return desired.in_progress is None
    return change.stage is ChangeStage.RUNNING and change.deployment is None


def has_interrupted_force(desired: DesiredFleet, request: ConfigRequest) -> bool:
    """Return whether a shutdown has interrupted a forced change whose forced fields do not serve yet."""
    change = find_change(desired, request)
    if change is None or change.stage is not ChangeStage.RUNNING or change.deployment is not None:
        return False
    if not desired.current:
        return False
    forced = {*change.fields} - {*_list_edited_fields(desired, request)}
    return not forced.isdisjoint(change.list_missing_fields(desired.current_version))


def _list_edited_fields(desired: DesiredFleet, request: ConfigRequest) -> list[str]:
    return config_merge.diff_fields(desired.applied or request.spec, request.spec)


def has_undeployed_options(desired: DesiredFleet, request: ConfigRequest) -> bool:
    """Return whether `request` edits the spec in a way that no deployment has covered or is covering."""
    if not desired.current and desired.in_progress is None:
        return True
    preparing = desired.preparing
    expected = (preparing and preparing.options) or desired.baseline[0]
    return expected is None or bool(config_merge.diff_options(expected, request.spec))


def may_deploy(desired: DesiredFleet, request: ConfigRequest) -> bool:
    """Return whether `request` may need a version, and so must wait for one that is being prepared."""
    return needs_attempt(desired, request) and (request.force or has_undeployed_options(desired, request))


def plan_deployment(desired: DesiredFleet, request: ConfigRequest) -> VersionPlan | None:
    """Return the plan of the version that `request` deploys now, or None if it deploys none."""
    if not may_deploy(desired, request):
        return None
    plan = plan_version(desired, request.to_version_request())
    return plan if plan.is_new else None


def begin_change(desired: DesiredFleet, request: ConfigRequest) -> DesiredFleet:
    """Return a copy of `desired` with a running change for `request`. If it is forced, the fields that
    `deploy` or `rollback` have overridden count as edited too.
    """
    previous = desired.change
    fields = []
    if desired.current:
        fields = _list_edited_fields(desired, request)
        if request.force:
            planned = plan_version(desired, request.to_version_request()).version
            fields += config_merge.diff_fields(get_spec(desired.baseline[1]), planned.spec)
    number = previous.id if previous else 0
    change = ConfigChange(
        id=number if find_change(desired, request) else number + 1,
        stage=ChangeStage.RUNNING,
        fingerprint=request.fingerprint,
        spec=request.spec,
        controls=request.controls,
        persist=request.persist,
        previous_paths=previous.effective_paths if previous else (),
        fields=tuple(dict.fromkeys(fields)),
        aborted_fields=previous.aborted_fields if previous else (),
    )
    controls = desired.controls.refresh(request.controls)
    return desired.model_copy(update={"change": change, "controls": controls})


def record_without_deployment(desired: DesiredFleet, request: ConfigRequest) -> DesiredFleet:
    """Return a copy of `desired` with a change for `request`, which needs no version of its own. The change
    ends at once, unless it depends on the deployment in progress.
    """
    desired = begin_change(desired, request)
    if desired.preparing is None:
        desired = desired.mark_applied(request.spec)
    change = desired.change
    deployment = desired.in_progress
    if change is not None and deployment is not None and not deployment.has_failed:
        missing_now = {*change.list_missing_fields(desired.current_version)}
        missing_then = {*change.list_missing_fields(desired.find_version(deployment.target))}
        if missing_then < missing_now or not desired.current:
            return desired.with_change(change.wait_for(deployment.id))
    return desired.finish_change()


def record_refusal(desired: DesiredFleet, request: ConfigRequest, reason: str) -> DesiredFleet:
    """Return a copy of `desired` in which the change for `request` has failed without a deployment."""
    desired = begin_change(desired, request)
    return desired.with_change(desired.change and desired.change.fail(reason))
