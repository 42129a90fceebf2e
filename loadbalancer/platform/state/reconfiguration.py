"""Records a configuration change in a pool's desired state. No I/O.

These transitions start a change. `DesiredService.record` ends it together with its deployment, in one update.

A change that needs a new version supersedes a running deployment, because it may fix that deployment. An
unchanged configuration leaves the deployment alone, because it may be a hotfix made with `deploy`.
"""

from dataclasses import dataclass, field
from datetime import datetime

from loadbalancer.config.diff import diff, diff_part
from loadbalancer.config.image_record import ImageRecord
from loadbalancer.config.service_config import ServiceConfig
from loadbalancer.config.service_spec import ServiceSpec, get_spec
from loadbalancer.platform.state.changes import ChangeStage, ConfigChange, UnversionedChange
from loadbalancer.platform.state.deployment import DeploymentStage
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.effective_config import EffectiveConfig
from loadbalancer.platform.state.rollback import ChangeResult, find_last_change
from loadbalancer.platform.state.version_plan import (
    VersionPlan,
    VersionRequest,
    complete_settings,
    plan_version,
)
from loadbalancer.platform.state.version_settings import VersionSettings


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceChangeRequest:
    """What a configuration asks of one service.

    Args:
        fingerprint: Identifies the configuration (see `ConfigChange`).
        group: The ID of the change that the service shares with other services, or empty if it changes alone.
        project: The project whose `up` makes the request, or empty.
        commit: The Git commit of the code that `up` has uploaded.
        commit_subject: The first line of that commit's message.
        begins_no_change: Whether the configuration has dropped the service, or a rollback concerns it. Even a
            failed change is then not tried again.
        force: Whether to undo what `deploy` and `rollback` have changed.
        has_other_code: Whether the configured tag or folder holds other code than the running version.
        follows_tag: Whether a new build under the configured tag counts as an edit of the configuration.
        is_count_set: False if `replicas` is known to be left at its default.
    """

    config: ServiceConfig
    fingerprint: str = field(repr=False)
    group: str = ""
    project: str = ""
    commit: str | None = None
    commit_subject: str | None = None
    begins_no_change: bool = False
    force: bool = False
    has_other_code: bool = False
    follows_tag: bool = False
    is_count_set: bool = True

    @property
    def spec(self) -> ServiceSpec:
        return self.config.spec

    @property
    def deploys_first_version(self) -> bool:
        """Whether a first version needs a deployment, instead of just starting.

        Only a deployment can withdraw the version, if another service of the group fails or a worker crashes.
        """
        # Nobody knows yet whether a Procfile has workers, because it is read during the preparation.
        has_procfile = bool(self.project and self.spec.procfile)
        return bool(self.group) or has_procfile or needs_first_bake(self.spec, self.project)

    def to_version_request(self) -> VersionRequest:
        return VersionRequest(
            spec=self.spec,
            settings=self.config.settings,
            force=self.force,
            keeps_variables=bool(self.project),  # Unlike `apply --force`, `up` deletes no variable.
            resolves_image=self.has_other_code,
            copies_folder=self.has_other_code,
            commit=self.commit,
            commit_subject=self.commit_subject,
        )


def needs_first_bake(spec: ServiceSpec, project: str) -> bool:
    """Return whether the first version of a service is watched for the bake time.

    It has no traffic to protect, and the page check shows whether its web replicas work. But only time shows
    whether a worker stays up, and `up` must not report success for one that keeps crashing.
    """
    return bool(project) and any(process.replicas for process in spec.processes)


def request_options(config: EffectiveConfig) -> ServiceChangeRequest:
    """Return a request for options that do not come from an entry in the list of services."""
    return ServiceChangeRequest(config=config.stored, fingerprint="")


def find_change(desired: DesiredService, request: ServiceChangeRequest) -> ConfigChange | None:
    """Return the record of the change for `request`, or None if the latest change is another one."""
    change = desired.change
    is_same = change and (change.fingerprint, change.spec) == (request.fingerprint, request.spec)
    return change if is_same else None


def needs_attempt(desired: DesiredService, request: ServiceChangeRequest) -> bool:
    """Return whether `request` is new or forced, or its change may be tried again now."""
    if request.force:
        return True
    if request.begins_no_change:
        return False
    if request.has_other_code:
        return True
    if (change := find_change(desired, request)) is None:
        return True

    if change.stage is ChangeStage.FAILED:
        # Only `up` retries a project. A start would run its migrations unattended, and replace Compose's
        # containers.
        if request.project:
            return False
        # A retry would find nothing to deploy, and report the change as done.
        if change.was_aborted and desired.current:
            return False
        # A retry would build on the deployment in progress, and take it down if it failed again.
        return desired.in_progress is None

    # A running change is recorded again if it has lost its deployment, or if it has joined another group.
    return change.stage is ChangeStage.RUNNING and (
        change.deployment is None or change.group != request.group
    )


def has_failed_while_serving(desired: DesiredService, spec: ServiceSpec) -> bool:
    """Return whether the latest change is to `spec`, and is not done although its version has served."""
    change = desired.change
    if change is None or change.spec != spec or change.stage is ChangeStage.DONE:
        return False
    return change.has_served


def has_interrupted_force(desired: DesiredService, request: ServiceChangeRequest) -> bool:
    """Return whether a shutdown has interrupted a forced change whose forced fields do not serve yet."""
    change = find_change(desired, request)
    if change is None or not change.is_waiting_for(None) or not desired.current:
        return False
    forced = set(change.fields).difference(_list_edited_fields(desired, request))
    return not forced.isdisjoint(desired.list_missing_fields(desired.current))


def _list_edited_fields(desired: DesiredService, request: ServiceChangeRequest) -> list[str]:
    """Return the fields of a version that `request` edits, compared with the last applied configuration."""
    fields = [*diff(desired.config or request.config, request.config).version]
    return [*fields, "image"] if request.follows_tag and request.has_other_code else fields


def list_operation_keys(desired: DesiredService, request: ServiceChangeRequest) -> list[str]:
    """Return the scaling, rollout and data settings that `request` edits."""
    if desired.config is None or desired.runnable_number is None:
        return []

    keys = [*diff(desired.config, request.config).unversioned]

    counts = desired.applied_worker_counts
    scaled = [
        process
        for process in request.spec.processes
        if counts.get(process.name, process.replicas) != process.replicas
    ]
    keys += [f"process.{process.name}.replicas" for process in scaled]
    return keys


def has_undeployed_options(desired: DesiredService, request: ServiceChangeRequest) -> bool:
    """Return whether `request` edits the version in a way that no deployment has covered or is covering."""
    if not desired.current and desired.in_progress is None:
        return True

    preparing = desired.preparing
    config = (preparing and preparing.config) or desired.expected_config
    return config is None or bool(diff(config, request.config).version)


def may_deploy(desired: DesiredService, request: ServiceChangeRequest) -> bool:
    """Return whether `request` may need a version, and so must wait for one that is being prepared."""
    if not needs_attempt(desired, request):
        return False
    return request.force or request.has_other_code or has_undeployed_options(desired, request)


def is_new_build(desired: DesiredService, tag: str, image: ImageRecord) -> bool:
    """Return whether `tag`, which now refers to `image`, was rebuilt since the service last deployed it.

    A build that has failed is still new, as a failed edit is. One that a user has rolled back is not.
    """
    expected = desired.expected_version
    if expected is None or expected.image != tag or image.has_same_content(expected.image_record):
        return False

    # The load balancer has stopped in the middle of a rollback from this build.
    running = desired.running
    if running is not None and running.is_manual_rollback:
        version = desired.get_version(running.new)
        if image.has_same_content(version.image_record):
            return False

    return desired.applied_image not in (image.content_digest, image.id)


def plan_deployment(desired: DesiredService, request: ServiceChangeRequest) -> VersionPlan | None:
    """Return the plan of the version that `request` deploys now, or None if it deploys none."""
    if not may_deploy(desired, request):
        return None
    plan = plan_version(desired, request.to_version_request())
    return plan if plan.is_new else None


def find_completed_change(desired: DesiredService, spec: ServiceSpec) -> ConfigChange | None:
    """Return the failed or aborted change whose code a `deploy` of `spec` supplies, if there is one.

    The settings of that change were written for this code, so the deployment must bring them too.
    """
    change = desired.change
    if change is None or change.stage not in (ChangeStage.FAILED, ChangeStage.ABORTED):
        return None

    lacking = diff_part(get_spec(desired.current_version), change.spec).keys() & change.fields
    if lacking and lacking.isdisjoint(diff_part(spec, change.spec)):
        return change
    return None


def begin_change(
    desired: DesiredService, request: ServiceChangeRequest, now: datetime | None = None
) -> DesiredService:
    """Return a copy of `desired` with a running change for `request`. If it is forced, the fields that
    `deploy` or `rollback` have overridden count as edited too.
    """
    fields = []
    if desired.current:
        fields = _list_edited_fields(desired, request)
        if request.force:
            fields += plan_version(desired, request.to_version_request()).fields
            fields += _list_undecided_fields(desired, request)

    earlier = find_change(desired, request)
    number = desired.change.id if desired.change else 0
    change = ConfigChange(
        id=number if earlier else number + 1,
        stage=ChangeStage.RUNNING,
        fingerprint=request.fingerprint,
        config=request.config,
        group=request.group,
        started_at=now,
        fields=tuple(dict.fromkeys(fields)),
        operation_keys=tuple(list_operation_keys(desired, request)),
        was_aborted=earlier is not None and (earlier.stage is ChangeStage.ABORTED or earlier.was_aborted),
        has_served=has_failed_while_serving(desired, request.spec),
        had_no_replicas=not desired.members,
    )
    return desired.with_change(change)


def _list_undecided_fields(desired: DesiredService, request: ServiceChangeRequest) -> list[str]:
    """Return the fields that match `request` only if the deployment in progress succeeds.

    They need no version of their own, but the change must not be reported as done before they serve.
    """
    expected = get_spec(desired.expected_version)
    deploying = diff_part(get_spec(desired.current_version), expected)
    differing = diff_part(expected, request.spec)
    return [name for name in deploying if name not in differing]


def record_without_deployment(
    desired: DesiredService, request: ServiceChangeRequest, now: datetime
) -> DesiredService:
    """Return a copy of `desired` with a change for `request`, which needs no version of its own."""
    desired = begin_change(_complete_current_settings(desired, request), request, now)
    change = desired.change
    if change is None:
        return desired

    # The deployment in progress brings what the change needs, so the two end together.
    deployment = desired.in_progress
    if deployment is not None and not deployment.has_failed:
        missing_now = set(desired.list_missing_fields(desired.current))
        missing_then = set(desired.list_missing_fields(deployment.target))
        if missing_then < missing_now or desired.runnable_number is None:
            desired = desired.record(deployment.update(deployment.since, group=request.group))
            return desired.attach_configuration(change).with_change(change.wait_for(deployment.id))

    if not request.group:
        return finish_without_deployment(desired)

    # A removed service returns in its last version. The other services of the group may depend on it, so it
    # cannot wait for them. It starts through a deployment, which their failure can reverse.
    if desired.is_removed and desired.current_version is not None:
        desired = desired.begin(
            desired.current_version,
            DeploymentStage.REPLACING,
            now,
            is_config=True,
            config=request.config,
            group=request.group,
            canary=100,
            bake=0.0,
        )
        return desired.with_change(change.wait_for(desired.deployments[-1].id))

    return desired


def finish_without_deployment(desired: DesiredService) -> DesiredService:
    """Return a copy of `desired` in which a change that needs no version has taken effect."""
    if (change := desired.change) is None:
        return desired

    # A service that returns after `down` may still have the record of a failure, if only because it had to
    # wait for its code. `rollback` must not take the return for that failure.
    if desired.is_removed and find_last_change(desired).result is ChangeResult.FAILED:
        returned = UnversionedChange(started_at=change.started_at, group=change.group)
        desired = desired.model_copy(update={"unversioned_change": returned})

    return desired.attach_configuration(change).finish_change()


def _complete_current_settings(desired: DesiredService, request: ServiceChangeRequest) -> DesiredService:
    current = desired.current_version
    stored = desired.settings.get(desired.current or 0)
    if current is None or stored is None or not stored.is_inherited:
        return desired
    settings = complete_settings(desired, current, request.config.settings)
    return desired.with_settings(current.number, VersionSettings(effective=settings))


def record_refusal(
    desired: DesiredService, request: ServiceChangeRequest, reason: str, now: datetime | None = None
) -> DesiredService:
    """Return a copy of `desired` in which the change for `request` has failed without a deployment."""
    return begin_change(desired, request, now).fail_change(reason)
