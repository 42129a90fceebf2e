"""Records a configuration change in a fleet's desired state. No I/O.

These transitions start a change. `DesiredFleet.record` ends it together with its deployment, in one update.
"""

from loadbalancer.config.access_controls import Controls
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.options import FleetOptions
from loadbalancer.fleet.state import config_merge
from loadbalancer.fleet.state.changes import ChangeStage, ConfigChange
from loadbalancer.fleet.state.desired import DesiredFleet
from loadbalancer.fleet.state.version_controls import VersionControls


def find_change(desired: DesiredFleet, options: FleetOptions) -> ConfigChange | None:
    """Return the record of the change to `options`, or None if the latest change is another one."""
    change = desired.change
    is_same = change and (change.fingerprint, change.spec) == (options.fingerprint, options.service)
    return change if is_same else None


def needs_attempt(desired: DesiredFleet, options: FleetOptions) -> bool:
    """Return whether `options` are new, or their change may be tried again now."""
    if options.is_leaving:
        return False
    if (change := find_change(desired, options)) is None:
        return True
    if change.stage is ChangeStage.FAILED:
        # A retry would build on the deployment in progress, and take it down if it failed again.
        return desired.in_progress is None
    return change.stage is ChangeStage.RUNNING and change.deployment is None


def has_interrupted_force(desired: DesiredFleet, options: FleetOptions) -> bool:
    """Return whether a shutdown has interrupted a forced change whose forced fields do not serve yet."""
    change = find_change(desired, options)
    if change is None or change.stage is not ChangeStage.RUNNING or change.deployment is not None:
        return False
    if not desired.current:
        return False
    forced = {*change.fields} - {*_list_edited_fields(desired, options)}
    return not forced.isdisjoint(change.list_missing_fields(desired.current_version))


def _list_edited_fields(desired: DesiredFleet, options: FleetOptions) -> list[str]:
    return config_merge.diff_fields(desired.applied or options.service, options.service)


def has_undeployed_options(desired: DesiredFleet, options: FleetOptions) -> bool:
    """Return whether `options` edit the spec in a way that no deployment has covered or is covering."""
    if not desired.current and desired.in_progress is None:
        return True
    preparing = desired.preparing
    expected = (preparing and preparing.options) or desired.baseline[0]
    return expected is None or bool(config_merge.diff_options(expected, options.service))


def plan_version(
    desired: DesiredFleet, options: FleetOptions, *, force: bool, has_moved_tag: bool = False
) -> ServiceVersion | None:
    """Return the version that `options` need, or None if the one that will serve already fits them.

    Args:
        force: See `begin_change`.
        has_moved_tag: Whether to deploy the build to which the image's tag now points.
    """
    applied, base = desired.baseline
    spec = _get_forced_spec(desired, options) if force else options.service
    new = config_merge.plan_version(applied, base, spec, force=force)
    if has_moved_tag:
        new = ServiceVersion(spec=(new or base).spec, cause="config")
    return new and record_sources(new, base, options)


def record_sources(new: ServiceVersion, base: ServiceVersion, options: FleetOptions) -> ServiceVersion:
    """Return a version that `options` have made from `base`, with its commit and its configured variables."""
    configured = tuple(
        name
        for name, value in new.spec.env
        if (name, value) in options.service.env or name in base.configured_env
    )
    commit = options.commit if new.spec.code == options.service.code else None
    return new.model_copy(update={"configured_env": configured, "commit": commit})


def _get_forced_spec(desired: DesiredFleet, options: FleetOptions) -> ServiceSpec:
    """Return the spec that a forced change brings about. Unlike `apply --force`, `up` deletes no variable."""
    applied, base = desired.baseline
    if not options.project:
        return options.service
    return config_merge.add_deployed_variables(options.service, base, applied)


def begin_change(desired: DesiredFleet, options: FleetOptions, *, force: bool = False) -> DesiredFleet:
    """Return a copy of `desired` with a running change to `options`.

    Args:
        force: Whether the fields that `deploy` or `rollback` have overridden count as edited too.
    """
    previous = desired.change
    fields = []
    if desired.current:
        fields = _list_edited_fields(desired, options)
        if force:
            fields += config_merge.diff_fields(desired.baseline[1].spec, _get_forced_spec(desired, options))
    number = previous.id if previous else 0
    change = ConfigChange(
        id=number if find_change(desired, options) else number + 1,
        stage=ChangeStage.RUNNING,
        fingerprint=options.fingerprint,
        spec=options.service,
        controls=options.controls,
        fields=tuple(dict.fromkeys(fields)),
        aborted_fields=previous.aborted_fields if previous else _infer_aborted_fields(desired),
    )
    controls = desired.controls.refresh(options.controls)
    return desired.model_copy(update={"change": change, "controls": controls})


def record_without_deployment(
    desired: DesiredFleet, options: FleetOptions, *, force: bool = False
) -> DesiredFleet:
    """Return a copy of `desired` with a change to `options`, which need no version of their own. The change
    ends at once, unless it depends on the deployment in progress.
    """
    desired = begin_change(desired, options, force=force)
    if desired.preparing is None:
        desired = desired.mark_applied(options.service)
    change = desired.change
    deployment = desired.in_progress
    if change is not None and deployment is not None and not deployment.has_failed:
        missing_now = {*change.list_missing_fields(desired.current_version)}
        missing_then = {*change.list_missing_fields(desired.get_version(deployment.target))}
        if missing_then < missing_now or not desired.current:
            return desired.with_change(change.wait_for(deployment.id))
    return desired.finish_change()


def record_refusal(desired: DesiredFleet, options: FleetOptions, reason: str) -> DesiredFleet:
    """Return a copy of `desired` in which the change to `options` has failed without a deployment."""
    desired = begin_change(desired, options)
    return desired.with_change(desired.change and desired.change.fail(reason))


def assume_controls(desired: DesiredFleet, enforced: Controls) -> DesiredFleet:
    """Give all versions the `enforced` access controls, if an earlier release has saved `desired` without
    their own.
    """
    if desired.change is not None:
        return desired
    return desired.model_copy(update={"controls": VersionControls(applied=enforced)})


def _infer_aborted_fields(desired: DesiredFleet) -> tuple[str, ...]:
    """Return the aborted fields of a state that an earlier release has saved without a change record."""
    record = desired.find_deployment(lambda record: record.is_config and not record.has_failed)
    if record is None or not record.is_manual_rollback or record.old != desired.current:
        return ()
    if record.new in desired.served:  # The change was done before the user rolled it back.
        return ()
    specs = {version.number: version.spec for version in desired.versions}
    aborted = specs.get(record.new, desired.applied)
    return tuple(config_merge.diff_fields(desired.current_version.spec, aborted)) if aborted else ()
