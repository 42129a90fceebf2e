"""Observes how far each service has got with its part in a change, for `change_groups`."""

from collections.abc import Collection, Mapping

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.plan.change_groups import (
    REMOTE_MEMBER,
    GroupMember,
    MemberStage,
    decide,
    describe_remote,
    form_group,
)
from loadbalancer.platform.state.changes import ChangeStage
from loadbalancer.platform.state.deployment import Deployment, DeploymentStage, RollbackCause
from loadbalancer.platform.state.service_list import ChangeGroup, DesiredServiceList
from loadbalancer.util.clock_and_random import new_token, wall_time


def observe_group(controllers: Mapping[str, ServiceController], group: ChangeGroup) -> dict[str, GroupMember]:
    # A service that another owner has taken over is no longer a member.
    members = {
        name: observe_member(controllers[name])
        for name in group.services
        if name in controllers and controllers[name].group == group.id
    }
    if group.remote is not None:
        members[REMOTE_MEMBER] = describe_remote(group.remote, wall_time())
    return members


def observe_member(controller: ServiceController) -> GroupMember:
    # A service that the change removes stops only when the others have finished.
    if controller.wanted is None:
        return GroupMember(MemberStage.DONE)

    if not controller.is_attempted or controller.awaits_engine:
        stage = MemberStage.WORKING
    elif controller.rollback is not None:
        stage = _find_rollback_stage(controller, controller.rollback.key)
    else:
        stage = _find_change_stage(controller)
    if stage is MemberStage.DONE:
        return GroupMember(stage)

    before = set(controller.published_entry.routes)
    after = set(controller.target_routes)
    return GroupMember(stage, gained=after - before, lost=before - after, has_served=_has_served(controller))


def _has_served(controller: ServiceController) -> bool:
    change = controller.change
    if change is None:
        return False

    # An edit that has served in a cold start stays, so the next start should let the others catch up.
    deployment = controller.service.desired.find_by_id(change.deployment)
    return change.has_served and (deployment is None or not deployment.is_cold_start)


def _find_change_stage(controller: ServiceController) -> MemberStage:
    change = controller.change
    if change is None:
        return MemberStage.FAILED if controller.failure else MemberStage.WORKING
    if change.stage is ChangeStage.DONE:
        return MemberStage.DONE

    # A change that a user has aborted earlier is not deployed again, and must not stop the others.
    if change.stage is ChangeStage.ABORTED:
        return MemberStage.ABORTED if change.group == controller.group else MemberStage.DONE

    deployment = controller.service.desired.find_by_id(change.deployment)
    if deployment is None:
        if change.stage is ChangeStage.RUNNING:
            return MemberStage.COMPLETE
        return MemberStage.FAILED if controller.failure else MemberStage.RETURNED

    return _find_deployment_stage(controller, deployment, has_failed=change.stage is ChangeStage.FAILED)


def _find_rollback_stage(controller: ServiceController, key: str) -> MemberStage:
    deployment = controller.service.desired.find_by_key(key)
    if deployment is None:
        return MemberStage.FAILED
    if deployment.stage is DeploymentStage.DONE:
        return MemberStage.DONE

    # A user has asked for the version that the rollback is replacing.
    if deployment.is_manual_rollback and not deployment.is_rolling_forward:
        return MemberStage.ABORTED

    return _find_deployment_stage(controller, deployment, has_failed=False)


def _find_deployment_stage(
    controller: ServiceController, deployment: Deployment, *, has_failed: bool
) -> MemberStage:
    # The others return as soon as this service begins to, not only when it has arrived.
    if deployment.cause == RollbackCause.OTHER_SERVICE_FAILED:
        return MemberStage.RETURNED
    if deployment.has_failed or has_failed:
        return MemberStage.FAILED

    if controller.service.rollouts.is_complete:
        return MemberStage.COMPLETE
    return MemberStage.PREPARED if controller.service.rollouts.is_prepared else MemberStage.WORKING


def form_next_group(
    controllers: Mapping[str, ServiceController],
    state: DesiredServiceList,
    project: str,
    changed: Collection[str],
) -> ChangeGroup | None:
    """Return the group that replaces the project's previous one."""
    # The services of a rollback finish it on their own once a change has come between.
    previous = state.groups.get(project)
    if previous is not None and previous.rollback is not None and not changed:
        return previous

    unfinished = []
    if previous is not None and previous.rollback is None:
        members = observe_group(controllers, previous)
        if not any(decision.failure for decision in decide(members).values()):
            unfinished = [
                name
                for name, member in members.items()
                if member.stage is not MemberStage.DONE and name != REMOTE_MEMBER
            ]

    # The sample is nobody's application, so there is no reason to return to it.
    existing = [
        controller
        for controller in controllers.values()
        if controller.project == project and not _is_sample(controller)
    ]
    has_served = any(controller.service.desired.served for controller in existing)
    has_retired = any(state.retired_projects.get(name, "") == project for name in state.retired)
    names = [name for name in changed if name not in controllers or not _is_sample(controllers[name])]
    return form_group(new_token(4), names, unfinished, is_first=not (has_served or has_retired))


def _is_sample(controller: ServiceController) -> bool:
    return controller.published_entry.name == DEFAULT_SERVICE and controller.runs_sample
