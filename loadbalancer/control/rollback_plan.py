"""Finds a project's last change, and decides what each service does to undo it. No I/O."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from loadbalancer.admin.routes.rollback import RollbackOptions
from loadbalancer.control.desired_state import ServiceEntry, ServiceRemoval
from loadbalancer.error_codes import ErrorCode
from loadbalancer.errors import BadRequestError
from loadbalancer.fleet.state.desired import DeploymentStage
from loadbalancer.fleet.state.rollback import ChangeResult, LastChange


@dataclass(slots=True)
class RollbackPlan:
    """What a rollback does to the services of one project.

    Args:
        group: The ID of the change that it undoes, or empty if that has changed only one service.
        changed_at: When that change began, as a Unix timestamp, or None if it is still being deployed.
        has_failed: Whether the change has failed, so that there is nothing to undo.
        returning: The services that go back to an earlier version, each with its part of the change.
        removed: The services that the change has added.
        restored: Those that it has removed.
        kept: The other services that it has deployed. They stay as they are.
    """

    group: str = ""
    changed_at: float | None = None
    has_failed: bool = False
    returning: dict[str, LastChange] = field(default_factory=dict)
    removed: list[str] = field(default_factory=list)
    restored: list[ServiceEntry] = field(default_factory=list)
    kept: list[str] = field(default_factory=list)

    @property
    def is_transaction(self) -> bool:
        """Whether the services wait for each other, and all stay as they were if one fails."""
        has_several_parts = len(self.returning) > 1 or bool(self.removed or self.restored)
        return has_several_parts and all(map(_is_at_rest, self.returning.values()))

    def keep_added_services(self) -> None:
        """Let the added services stay, because another service needs one of them.

        Raises:
            BadRequestError: That leaves nothing to undo.
        """
        if not (self.returning or self.restored):
            raise BadRequestError(
                f"nothing to roll back: the last change has only added {', '.join(self.removed)}, which "
                "another service needs; to undo it, revert that edit",
                code=ErrorCode.NO_PREVIOUS_VERSION,
            )

        self.kept += self.removed
        self.removed = []


def plan_rollback(
    name: str,
    options: RollbackOptions,
    last_changes: Mapping[str, LastChange],
    removal: ServiceRemoval | None,
    *,
    is_project: bool,
) -> RollbackPlan:
    """Return the plan of a rollback that addresses the service `name`.

    Args:
        last_changes: The last change of each service that has the same owner.
        removal: The owner's last change, if it has removed services.
        is_project: Whether that owner is a project, and not the server's own configuration.

    Raises:
        BadRequestError: The last change is a rollback that has added or removed services.
    """
    if options.version is not None or options.scope == "service":
        return _plan_single_service(name, options, last_changes)

    if options.scope == "project" and is_project:
        name = max(last_changes, key=lambda other: _rank_by_recency(last_changes[other]))
    group = last_changes[name].group

    # A removal may have left no trace in the service that the command addresses.
    if removal is not None and removal.group != group:
        if _rank_by_recency(last_changes[name]) > (False, removal.started_at):
            removal = None
        else:
            group = removal.group
    if removal is not None and removal.rollback_key:
        raise BadRequestError(
            "nothing to roll back: a user has already rolled back the last change",
            code=ErrorCode.NO_PREVIOUS_VERSION,
        )

    changes = {other: change for other, change in last_changes.items() if group and change.group == group}
    plan = _plan_change(group, changes if group else {name: last_changes[name]}, removal)

    # The error of one of the services says why there is nothing to do.
    if not (plan.has_failed or plan.returning or plan.removed or plan.restored):
        plan.returning = {name: last_changes[name]}
    return plan


def _plan_single_service(
    name: str, options: RollbackOptions, last_changes: Mapping[str, LastChange]
) -> RollbackPlan:
    change = last_changes[name]
    plan = RollbackPlan(changed_at=_find_start([change], None), returning={name: change})
    if options.version is not None:
        return plan

    if change.result is ChangeResult.FAILED:
        return RollbackPlan(changed_at=plan.changed_at, has_failed=True)

    for other, part in last_changes.items():
        is_same_change = other != name and change.group and part.group == change.group
        if is_same_change and part.result is ChangeResult.DEPLOYED:
            plan.kept.append(other)
    return plan


def _plan_change(
    group: str, changes: Mapping[str, LastChange], removal: ServiceRemoval | None
) -> RollbackPlan:
    """Return the plan that undoes the change whose parts are `changes` and `removal`."""
    plan = RollbackPlan(group, _find_start(changes.values(), removal))

    # A change that has failed has undone itself. Only `rollback N` goes further back.
    if _has_failed(changes.values()):
        plan.has_failed = True
        return plan

    added = []
    for name, change in changes.items():
        if _has_added_service(change):
            added.append(name)
        elif change.result in (ChangeResult.DEPLOYED, ChangeResult.DEPLOYING):
            plan.returning[name] = change

    # A change in progress is aborted, and has removed nothing yet. After a failed return, the replicas have
    # several versions, so there is no one state to which a transaction could fall back.
    if not all(map(_is_at_rest, plan.returning.values())):
        plan.kept = added
        return plan

    plan.removed = added
    plan.restored = [entry for entry in removal.services if entry.name not in changes] if removal else []
    return plan


def _find_start(changes: Collection[LastChange], removal: ServiceRemoval | None) -> float | None:
    ranks = [_rank_by_recency(change) for change in changes]
    if removal is not None:
        ranks.append((False, removal.started_at))

    is_deploying, started_at = max(ranks)
    return None if is_deploying else started_at


def _has_failed(changes: Collection[LastChange]) -> bool:
    """Return whether the change with these parts has failed.

    Several services need a while to return, and a database continues to its new version. A rollback in that
    time must not reverse the database. For a service on its own, it merely joins the automatic rollback.
    """
    for change in changes:
        if change.result is ChangeResult.FAILED:
            return True

        record = change.deployment
        is_returning = change.result is ChangeResult.DEPLOYING and record is not None and record.has_failed
        if is_returning and len(changes) > 1:
            return True
    return False


def _has_added_service(change: LastChange) -> bool:
    record = change.deployment
    return (
        change.result is ChangeResult.DEPLOYED
        and record is not None
        and record.old is None
        and bool(record.group)
    )


def _is_at_rest(change: LastChange) -> bool:
    record = change.deployment
    return record is not None and record.stage in (DeploymentStage.DONE, DeploymentStage.ROLLED_BACK)


def _rank_by_recency(change: LastChange) -> tuple[bool, float]:
    started_at = change.started_at.timestamp() if change.started_at else 0.0
    return change.result is ChangeResult.DEPLOYING, started_at
