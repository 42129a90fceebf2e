"""Decides what a start does with a configuration change that has failed before, or must wait. No I/O.

The operator may have moved the data while the load balancer was stopped. If the old version served during a
retry, its writes would be lost at the switch. A start therefore retries a change only as a cold start (see
`deploy.cold_start`). That has no canaries, so it must not bring back a version that failed while it served.
"""

from loadbalancer.api.advice import explain_retry_at_start, explain_skip_at_start
from loadbalancer.config.diff import diff_part
from loadbalancer.config.image_record import ImageRecord
from loadbalancer.platform.state import reconfiguration
from loadbalancer.platform.state.changes import ChangeStage
from loadbalancer.platform.state.deployment import RollbackCause
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.reconfiguration import ServiceChangeRequest, has_failed_while_serving


def is_skipped_at_start(
    desired: DesiredService, request: ServiceChangeRequest, *, is_cold_start: bool
) -> bool:
    """Return whether a start must leave `request` undeployed, until a user applies it."""
    change = desired.change
    if change is None or request.project or desired.runnable_number not in desired.served:
        return False
    if desired.in_progress is not None or reconfiguration.plan_deployment(desired, request) is None:
        return False

    has_served = has_failed_while_serving(desired, request.spec)
    is_same = reconfiguration.find_change(desired, request) is not None and change.group == request.group
    if is_same and change.stage is ChangeStage.FAILED:
        return has_served or change.has_group_served or not is_cold_start

    # Another edit, as of the replica count, is a new change. It must not take a rejected version with it.
    has_other_spec = bool(diff_part(desired.applied or request.spec, request.spec))
    is_to_blame = _find_cause(desired) != RollbackCause.OTHER_SERVICE_FAILED
    return is_cold_start and has_served and is_to_blame and (has_other_spec or request.has_other_code)


def awaits_rollback(desired: DesiredService, request: ServiceChangeRequest, *, is_cold_start: bool) -> bool:
    """Return whether the version of `request` must wait until the service has resumed a user's rollback.

    A failed change returns to the version that it builds on, so that version must be known to work. A cold
    start cannot find that out, because no earlier version may run.
    """
    running = desired.running
    if is_cold_start or running is None or not running.restores_earlier_version:
        return False

    # Only the start notices a new build.
    return not request.has_other_code and reconfiguration.plan_deployment(desired, request) is not None


def resume_retry_as_cold_start(desired: DesiredService) -> DesiredService:
    """Return the state with which a service starts if none of its replicas has survived.

    The stop may have interrupted a user's attempt after a failure. Unless its version has served, that
    attempt continues as a cold start.
    """
    change, record = desired.change, desired.running
    if change is None or record is None or not change.is_waiting_for(record.id):
        return desired
    if change.has_served or not (record.is_config and record.is_rolling_forward):
        return desired

    old = desired.find_version(record.old)
    if old is None or old.number not in desired.served or old.spec.upstream:
        return desired

    previous = desired.find_deployment(lambda other: other.is_config and other.id < record.id)
    if previous is None or not previous.has_failed:
        return desired

    if desired.get_version(record.new).spec.has_web:
        members = tuple(member.model_copy(update={"version": record.new}) for member in desired.members)
        desired = desired.model_copy(update={"members": members})
    return desired.record(record.update(record.since, is_cold_start=True, canary=100, bake=0.0))


def record_skip(desired: DesiredService, request: ServiceChangeRequest, refusal: str = "") -> DesiredService:
    """Return a copy of `desired` that records `request` as failed, for `refusal` or the last reason."""
    failed = desired.change
    if failed is None:
        return desired

    is_recorded = reconfiguration.find_change(desired, request) is not None and failed.group == request.group
    change = (
        failed if is_recorded else reconfiguration.begin_change(desired, request, failed.started_at).change
    )
    if refusal:
        return desired.with_change(change and change.fail(refusal))

    reason = (
        failed.reason or "an earlier attempt was rolled back, and a shutdown has interrupted the last one"
    )
    return desired.with_change(change and change.fail(reason, failed.deployment))


def has_failed_with_build(desired: DesiredService, image: ImageRecord) -> bool:
    """Return whether the deployment of the latest change had the same build as `image`."""
    deployment = desired.find_by_id(desired.change.deployment) if desired.change else None
    version = desired.find_version(deployment.new) if deployment else None
    return version is not None and image.has_same_content(version.image_record)


def explain_next_start(desired: DesiredService, project: str) -> str:
    """Return what the next start does with the service's failed change, or "" if there is nothing to say."""
    change = desired.change
    current = desired.find_version(desired.runnable_number)
    if project or change is None or change.stage is not ChangeStage.FAILED or not change.fields:
        return ""
    if current is None or current.number not in desired.served:
        return ""

    # External servers never stop, so their service has no cold start.
    if has_failed_while_serving(desired, change.spec) or change.has_group_served or current.spec.upstream:
        return explain_skip_at_start()
    return explain_retry_at_start(_find_cause(desired))


def _find_cause(desired: DesiredService) -> str | None:
    deployment = desired.find_by_id(desired.change.deployment) if desired.change else None
    return deployment.cause if deployment else None
