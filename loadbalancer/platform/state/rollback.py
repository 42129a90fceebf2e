"""Finds a service's last change, and starts the rollback that undoes it. No I/O.

`scale`, `/add` and `/rm` do not count as changes. An operator who has scaled up during an incident still
wants the old code back.
"""

from collections.abc import Collection, Container
from dataclasses import dataclass
from datetime import datetime
from enum import Enum, auto

from loadbalancer.api.advice import format_keys
from loadbalancer.api.commands import Command, Message
from loadbalancer.api.defaults import DEFAULT_BATCH_SIZE, DEFAULT_SERVICE
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.access_controls import list_stricter_controls
from loadbalancer.config.diff import diff_part
from loadbalancer.config.options.middleware import to_key
from loadbalancer.config.options.routes import RouteKey
from loadbalancer.config.services import format_route
from loadbalancer.errors import BadRequestError, ConflictError
from loadbalancer.fleet.state.start_timeouts import copy_start_timeouts
from loadbalancer.platform.state.changes import ChangeStage
from loadbalancer.platform.state.deployment import (
    MANUAL_ROLLBACK_REASON,
    Deployment,
    DeploymentStage,
    RollbackCause,
)
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.version_settings import VersionSettings


class ChangeResult(Enum):
    """What a service's last change has left for `rollback` to undo."""

    NONE = auto()
    """Nothing has changed since the first version started."""
    DEPLOYING = auto()
    DEPLOYED = auto()
    FAILED = auto()
    OPERATION_ONLY = auto()
    """The change has edited only keys that a rollback keeps, or has only started the service again."""
    ROLLED_BACK = auto()
    """The last change is a user's rollback that has ended."""


@dataclass(frozen=True, slots=True)
class LastChange:
    """A service's most recent change, from any command.

    Args:
        group: The ID that the change has in all its services, or empty if it has changed only this one.
        deployment: Its deployment, if it has one.
        keys: With `OPERATION_ONLY`, the edited keys.
        served: When each version that the service can return to first served, if that is known.
        keeps_failed_version: Whether the service runs the version of a later, failed change, because of its
            data.
    """

    result: ChangeResult
    started_at: datetime | None = None
    group: str = ""
    deployment: Deployment | None = None
    keys: tuple[str, ...] = ()
    served: Collection[datetime | None] = ()
    keeps_failed_version: bool = False

    @property
    def is_kept_despite_failure(self) -> bool:
        return self.deployment is not None and self.deployment.is_kept_despite_failure


@dataclass(frozen=True, slots=True)
class RollbackRequest:
    """What a user asks of one service.

    Args:
        to: The version to return to, or None to undo the last change.
        key: The command's idempotency key, or an empty string.
        restores_access: Whether the user has agreed to loosen access controls.
        taken_routes: The routes that other services keep.
        group: The ID of the change, if the service rolls back together with others.
        skips_failed: Whether the changes that have failed do not count as the last one.
        expects_reversal: Whether the request came through `/lb/deploy`. See `Deployment.reported`.
    """

    to: int | None = None
    key: str = ""
    restores_access: bool = False
    taken_routes: Container[RouteKey] = ()
    group: str = ""
    skips_failed: bool = False
    expects_reversal: bool = False


def find_last_change(desired: DesiredService, *, skips_failed: bool = False) -> LastChange:
    """Return a service's last change. With `skips_failed`, return the last one that has not failed.

    A rollback that has failed is no change. It has left the one before it in effect, in all its services.
    """
    served = tuple(desired.served.values())

    edit = desired.unversioned_change
    if edit is not None and desired.in_progress is None and not (edit.has_failed and skips_failed):
        result = ChangeResult.FAILED if edit.has_failed else ChangeResult.OPERATION_ONLY
        return LastChange(result, edit.started_at, edit.group, keys=edit.keys, served=served)

    record = desired.in_progress or desired.find_deployment(
        lambda other: not _is_failed_rollback(desired, other)
    )
    keeps_failed_version = False
    if skips_failed and desired.in_progress is None:
        record = desired.find_deployment(lambda other: not _is_part_of_failed_change(desired, other))
        later = [other for other in desired.deployments if record is None or other.id > record.id]
        keeps_failed_version = any(other.is_kept_despite_failure for other in later)
    if record is None:
        return LastChange(ChangeResult.NONE, served=served)

    result = _classify_deployment(desired, record)
    keys = ("start-timeout",) if result is ChangeResult.OPERATION_ONLY else ()
    started_at = record.started_at or record.since
    return LastChange(result, started_at, record.group, record, keys, served, keeps_failed_version)


def _is_failed_rollback(desired: DesiredService, record: Deployment) -> bool:
    """Return whether `record` was to restore an earlier version, and has left the present one instead."""
    has_returned = record.stage is DeploymentStage.ROLLED_BACK and record.has_failed
    return has_returned and record.new in desired.served and not record.is_config


def _is_part_of_failed_change(desired: DesiredService, record: Deployment) -> bool:
    return record.is_kept_despite_failure or _classify_deployment(desired, record) is ChangeResult.FAILED


def _classify_deployment(desired: DesiredService, record: Deployment) -> ChangeResult:
    if record.get_outcome() == "pending":
        return ChangeResult.DEPLOYING
    if record.is_manual_rollback:
        return ChangeResult.ROLLED_BACK

    # The replicas have got stuck between the two versions. The user may try their return again.
    if record.stage is DeploymentStage.FAILED:
        return ChangeResult.DEPLOYED
    if record.has_failed:
        return ChangeResult.FAILED

    if _changes_only_start_timeout(desired, record):
        return ChangeResult.OPERATION_ONLY
    return ChangeResult.DEPLOYED


def _changes_only_start_timeout(desired: DesiredService, record: Deployment) -> bool:
    """`start-timeout` is the one rollout setting that is stored in a version, and so creates one."""
    old = desired.find_version(record.old)
    new = desired.find_version(record.new)
    if old is None or new is None:
        return False
    if not new.shares_replicas_with(old) or desired.diff_settings(old.number, new.number):
        return False
    return not diff_part(copy_start_timeouts(old, new.spec).spec, new.spec)


def find_default_target(desired: DesiredService) -> int | None:
    """Return the version to which `rollback` without a number returns once no deployment runs, or None."""
    if find_last_change(desired).result in (ChangeResult.FAILED, ChangeResult.OPERATION_ONLY):
        return None
    return desired.rollback_target


def list_unconfirmed_controls(desired: DesiredService) -> list[str]:
    """Return the access controls that a rollback has kept, unless a later change has asked for them too."""
    kept = desired.list_kept_controls()
    change = desired.change
    rollback = desired.find_deployment(lambda record: record.is_manual_rollback)
    if not kept or rollback is None or change is None or change.started_at is None:
        return kept
    if change.stage is not ChangeStage.DONE or change.started_at < rollback.since:
        return kept

    present = desired.get_settings(desired.current)
    unrequested = set(map(to_key, list_stricter_controls(present.access, change.config.settings.access)))
    return [key for key in kept if key in unrequested]


def start_rollback(
    desired: DesiredService, request: RollbackRequest, live: int | None, now: datetime, service: str
) -> DesiredService:
    """Return a copy of `desired` in which the rollback has started. If the last change has failed, there is
    nothing to undo, and `desired` itself is returned.

    Args:
        live: The number of the version whose request settings are in effect.
        service: The service name, for error messages.

    Raises:
        BadRequestError: There is no version to return to, or the last change has edited no version.
        ConflictError: A deployment is running, and `to` is not the version that it replaces; or other
            services have all the routes that the version could serve.
    """
    if request.to is None:
        last = find_last_change(desired, skips_failed=request.skips_failed)
        if last.result is ChangeResult.FAILED and desired.latest is not None:
            return desired
        if last.result is ChangeResult.OPERATION_ONLY:
            raise make_operation_error(desired, last, service)

    # An earlier rollback has left the current version with a stricter control or without a route. Naming that
    # version again restores the rest, and needs no deployment.
    stored = desired.settings.get(desired.current or 0)
    is_amended = stored is not None and stored.original is not None
    if (
        request.to is not None
        and request.to == desired.runnable_number
        and is_amended
        and desired.in_progress is None
    ):
        return _restore_settings(desired, request.to, request, live)

    changed = begin_rollback(desired, request, now, service)
    record = changed.in_progress
    if record is None or record.target is None:
        return changed

    changed = _restore_settings(changed, record.target, request, live)
    if record.restores_earlier_version and record.new == record.target:
        # A control that the rollback keeps is not among its changes.
        return changed.record(changed.summarize(record, changed.get_version(record.new)))
    return changed


def begin_rollback(
    desired: DesiredService, request: RollbackRequest, now: datetime, service: str
) -> DesiredService:
    """Return a copy of `desired` in which the replicas have begun to return. It restores no settings.

    A deployment that has not ended is aborted. Otherwise the earlier version returns through an ordinary
    deployment, so the present one stays if that fails. See `start_rollback` for the errors.
    """
    last = desired.latest
    to = request.to

    if last is not None and last.stage not in (DeploymentStage.DONE, DeploymentStage.ROLLED_BACK):
        # The rollback that the user asks for is already in progress, so the command joins it.
        if last.is_rolling_forward and last.is_manual_rollback and to in (None, last.new):
            return desired.record(last.update(now, keys=(*last.keys, request.key)))

        # This also retries the return of a deployment that has got stuck between its two versions.
        if to in (None, last.old):
            return _abort(desired, last.update(now, rollback_keys=(*last.rollback_keys, request.key)), now)

        if last.get_outcome() == "pending":
            advice = "wait for it to finish" if last.cause else "wait for it to finish, or roll it back first"
            raise ConflictError(
                f"the deployment of version {last.new} is running; {advice}",
                code=ErrorCode.DEPLOYMENT_IN_PROGRESS,
            )

    number = _check_rollback_target(desired, to, service)

    # The version has served before, so it needs no preparation and no bake.
    desired = _keep_start_timeouts(desired, number)
    return desired.begin(
        desired.get_version(number),
        DeploymentStage.REPLACING,
        now,
        keys=(request.key,),
        group=request.group,
        reason=MANUAL_ROLLBACK_REASON,
        cause=RollbackCause.MANUAL,
        batch=last.batch if last else DEFAULT_BATCH_SIZE,
        canary=100,
        bake=0.0,
        is_reported_as_reversal=request.expects_reversal and _is_undone_by(last, number),
    )


def _is_undone_by(last: Deployment | None, number: int) -> bool:
    """Return whether a return to version `number` undoes `last`, or repeats its failed attempt at that."""
    if last is None:
        return False
    if last.is_reported_as_reversal and last.has_failed:
        return last.new == number
    return last.cause is None and last.old == number


def _abort(desired: DesiredService, record: Deployment, now: datetime) -> DesiredService:
    """Return a copy of `desired` in which a user aborts the latest deployment, `record`."""
    if record.stage is DeploymentStage.ROLLING_BACK:
        return desired.record(record)

    desired = _keep_start_timeouts(desired, record.old).model_copy(update={"unversioned_change": None})
    if desired.change is not None and desired.change.is_waiting_for(record.id):
        desired = desired.with_change(desired.change.abort())

    record = record.update(now, reason=MANUAL_ROLLBACK_REASON, cause=RollbackCause.MANUAL)
    if record.stage is DeploymentStage.PREPARING:  # It ends once its command has stopped.
        return desired.record(record)
    return desired.record(record.update(now, stage=DeploymentStage.ROLLING_BACK))


def _keep_start_timeouts(desired: DesiredService, number: int | None) -> DesiredService:
    """Return a copy of `desired` in which version `number` has the timeouts of the current version."""
    current = desired.current_version
    if number is None or current is None:
        return desired
    return desired.copy_with([copy_start_timeouts(desired.get_version(number), current.spec)])


def _check_rollback_target(desired: DesiredService, to: int | None, service: str) -> int:
    """Return the number of the version to roll back to, or raise `BadRequestError`."""
    others = [number for number in desired.served if number != desired.current]
    if (target := desired.rollback_target if to is None else to) is not None and target in others:
        return target
    if to is not None:
        why = ", because it is the current version" if to == desired.current else ""
        raise BadRequestError(
            f"cannot roll back to version {to}{why}; available versions: "
            f"{', '.join(map(str, others)) or 'none'}",
            code=ErrorCode.UNKNOWN_VERSION,
        )
    detail = (
        f"all replicas are at version {desired.current}" if desired.deployments else "nothing was deployed"
    )
    if desired.current is None and desired.deployments:
        detail = "the service has no version yet"
    elif desired.is_rolled_back:
        named = "" if service in ("", DEFAULT_SERVICE) else f" {service}"
        detail = f"a user already rolled{named} back to version {desired.current}"

    message = f"nothing to roll back: {detail}"
    if desired.is_rolled_back and desired.list_kept_controls():
        command = Command("rollback", [str(desired.current), "--restore-access"], service)
        message = Message(f"{message}; to restore its access controls too, run `", command, "`")
    elif others:
        command = Command("versions", service=service)
        message = Message(f"{message}; to choose a version, pass one from `", command, "`")
    raise BadRequestError(message, code=ErrorCode.NO_PREVIOUS_VERSION)


def _restore_settings(
    desired: DesiredService, number: int, request: RollbackRequest, live: int | None
) -> DesiredService:
    present = desired.get_settings(live)
    versions = filter(None, map(desired.find_version, (number, live)))
    has_upstream = any(version.spec.upstream for version in versions)

    stored = desired.settings.get(number) or VersionSettings(is_inherited=True)
    stored = stored.complete(present, has_own_headers=has_upstream)
    restored = stored.restore(present, request.taken_routes, restores_access=request.restores_access)
    if present.routes and restored.left_out_routes and not restored.effective.routes:
        routes = ", ".join(map(format_route, restored.left_out_routes))
        raise ConflictError(
            f"cannot roll back to version {number}: it serves only {routes}, which now belongs to another "
            "service; free that route first, or deploy the earlier code with the present one",
            code=ErrorCode.ROUTE_IN_USE,
        )
    return desired.with_settings(number, restored)


def make_operation_error(desired: DesiredService, last: LastChange, service: str) -> BadRequestError:
    """Return the error for a `rollback` after a change that has succeeded without a new version."""
    message = "nothing to roll back: the last change has only started the service again"
    if last.keys:
        message = (
            f"nothing to roll back: the last change has edited only {format_keys(last.keys)}, which a "
            "rollback keeps; to undo it, revert that edit"
        )

    if desired.rollback_target is not None:
        command = Command("rollback", [str(desired.rollback_target)], service)
        message = Message(message, "; to return to the version before, run `", command, "`")
    return BadRequestError(message, code=ErrorCode.NO_PREVIOUS_VERSION)
