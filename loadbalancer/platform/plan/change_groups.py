"""Makes a change to several services succeed or fail as one. No I/O.

This is a two-phase commit. Each service deploys its part, and waits just before the update that would make it
final. When all have got that far, they finish. When one fails, the others return to their old versions, which
are still their current ones. A rollback of several services is such a change too.

The decision is not stored. It follows from what each service has stored, so a restart arrives at it again.

Each web service of a Compose project has a load balancer of its own. To each of them, all the others are one
further member of the group, whose result the client reports.

The server's own configuration is one group, because its services may depend on each other's routes.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import Enum, auto

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.plan import SharedChangeStage
from loadbalancer.config.options.routes import RouteKey
from loadbalancer.platform.deploy.group_decision import GroupDecision
from loadbalancer.platform.plan.routes import overlap
from loadbalancer.platform.state.service_list import (
    ChangeGroup,
    DesiredServiceList,
    RemotePart,
    ServiceListChange,
    index_by_name,
)

REMOTE_MEMBER = ""
"""The key of the other load balancers among a group's members. No service has this name."""

REMOTE_TIMEOUT_SECONDS = 3600
"""How long a change waits for its client. Without a limit, a killed `up` would leave a version on trial."""


class MemberStage(Enum):
    """How far one service has got with its part of a change."""

    WORKING = auto()
    PREPARED = auto()
    """The new version could take over its new routes now, or has done so."""
    COMPLETE = auto()
    """Only the final update is missing."""
    DONE = auto()
    FAILED = auto()
    RETURNED = auto()
    """It has failed only because another service has."""
    ABORTED = auto()


@dataclass(frozen=True, slots=True)
class GroupMember:
    """One service's part in a change.

    Args:
        gained: The routes that it gets with the change.
        lost: Those that it gives up.
        failure: Why it has failed, if it is no service.
        has_served: See `ConfigChange.has_served`.
    """

    stage: MemberStage
    gained: Collection[RouteKey] = ()
    lost: Collection[RouteKey] = ()
    failure: str = ""
    has_served: bool = False


_ENDED_STAGES = (MemberStage.DONE, MemberStage.FAILED, MemberStage.RETURNED, MemberStage.ABORTED)


def form_group(
    id: str, changed: Collection[str], unfinished: Collection[str], *, is_first: bool
) -> ChangeGroup | None:
    """Return the group for a command, or None if its services need not wait for each other.

    Args:
        changed: The services that the command adds, changes or removes.
        unfinished: The services of the project's previous group that are still deploying. They were meant to
            change with one that this command may replace, so they join it.
        is_first: Whether no service of the project has ever served. There is nothing to return to then, and
            the services that start are worth keeping.
    """
    services = tuple(dict.fromkeys((*changed, *unfinished)))
    is_alone = len(services) <= 1 and set(unfinished) <= set(changed)
    if is_first or is_alone:
        return None
    return ChangeGroup(id=id, services=services)


def record_list_change(
    state: DesiredServiceList, project: str, changed: Collection[str], id: str, now: float
) -> DesiredServiceList:
    """Return `state` with a record of the services that a change adds and removes.

    Args:
        state: The state with the change's wanted services.
        changed: The names of all services that take part in the change.
        id: The ID of the change.
    """
    if not changed:
        return state

    wanted = {entry.name for entry in state.wanted if entry.project == project}
    serving = {entry.name: entry for entry in state.services if not entry.is_new}
    added = [name for name in changed if name in wanted and name not in serving]

    staying = index_by_name(state.wanted)
    removed = []
    for name, entry in serving.items():
        is_removed = entry.project == project and name in changed and name not in staying
        if is_removed and not (name == DEFAULT_SERVICE and entry.is_sample):
            removed.append(entry)
    state = state.with_withdrawn({*state.withdrawn} - index_by_name(removed).keys())

    # `rollback` addresses a service, so it cannot reach a project that has none left.
    if not wanted or not (added or removed):
        return state.with_list_change(project, None)

    change = ServiceListChange(group=id, started_at=now, added=tuple(added), removed=tuple(removed))
    return state.with_list_change(project, change)


def end_group(
    state: DesiredServiceList, project: str, members: Mapping[str, GroupMember], now: float
) -> DesiredServiceList:
    """Return `state` without the project's group if nothing depends on it any more, or else unchanged."""
    group = state.groups[project]
    rollback = group.rollback

    if has_succeeded(members):
        if rollback is not None and (rollback.removed or rollback.restored):
            change = ServiceListChange(group=group.id, started_at=now, rollback_key=rollback.key)
            state = state.with_list_change(project, change)
            state = state.with_withdrawn({*state.withdrawn, *index_by_name(rollback.removed)})
        return state.with_group(project, None)

    # The group of a failed change stays, because it keeps the services running that the file no longer has.
    if rollback is None or not has_ended(members):
        return state

    # `down` takes a service out of the group, and that one must not return.
    wanted = [entry for entry in state.wanted if entry.name not in rollback.restored]
    wanted += [entry for entry in rollback.removed if entry.name in members]
    return state.with_group(project, None).with_services([*index_by_name(wanted).values()], state.given)


def decide(members: Mapping[str, GroupMember], *, is_rollback: bool = False) -> dict[str, GroupDecision]:
    """Return what each service of a group must do now."""
    for stage in (MemberStage.FAILED, MemberStage.ABORTED, MemberStage.RETURNED):
        name = next((name for name, member in members.items() if member.stage is stage), None)
        if name is not None:
            subject = f"the {'rollback' if is_rollback else 'change'} of {name}"
            outcome = "was aborted" if stage is MemberStage.ABORTED else "has failed"
            failure = members[name].failure or f"{subject} {outcome}"

            # The others follow an aborted change as a user's rollback, which a rollback already is.
            is_aborted = stage is MemberStage.ABORTED and not is_rollback
            decision = GroupDecision(
                may_switch=False,
                may_finish=False,
                failure=failure,
                is_aborted=is_aborted,
                has_served=any(member.has_served for member in members.values()),
            )
            return dict.fromkeys(members, decision)

    may_finish = all(member.stage in (MemberStage.COMPLETE, MemberStage.DONE) for member in members.values())

    # New code must not get the requests of a route that it has given up, so it waits for their next owner.
    unprepared = [
        (name, route)
        for name, member in members.items()
        if member.stage is MemberStage.WORKING
        for route in member.gained
    ]
    decisions = {}
    for name, member in members.items():
        is_blocked = any(
            other != name and overlap(lost, route) for lost in member.lost for other, route in unprepared
        )
        decisions[name] = GroupDecision(may_switch=not is_blocked, may_finish=may_finish)
    return decisions


def share_group(group: ChangeGroup, shared_change: str, now: float) -> ChangeGroup:
    """Return a copy of `group` whose services also wait for those of other load balancers."""
    remote = RemotePart(id=shared_change, expires_at=now + REMOTE_TIMEOUT_SECONDS)
    return group.model_copy(update={"remote": remote})


def describe_remote(remote: RemotePart, now: float) -> GroupMember:
    """Return the other load balancers as a member of the group."""
    if remote.failure:
        return GroupMember(MemberStage.FAILED, failure=remote.failure)
    if remote.failure is not None:
        return GroupMember(MemberStage.DONE)
    if now >= remote.expires_at:
        failure = "the command has not finished the project's other services in time"
        return GroupMember(MemberStage.FAILED, failure=failure)
    return GroupMember(MemberStage.WORKING)


def decide_remote(group: ChangeGroup, failure: str, now: float) -> ChangeGroup:
    """Return `group` with the result of the other load balancers. Services may already have acted on an
    earlier result, so that one is final.
    """
    if group.remote is None or describe_remote(group.remote, now).stage is not MemberStage.WORKING:
        return group
    return group.model_copy(update={"remote": group.remote.model_copy(update={"failure": failure})})


def find_shared_stage(members: Mapping[str, GroupMember]) -> SharedChangeStage:
    """Return how far this load balancer has got with a change that it shares with others."""
    if any(decision.failure for decision in decide(members).values()):
        return "failed"

    stages = {member.stage for name, member in members.items() if name != REMOTE_MEMBER}
    return "ready" if stages <= {MemberStage.COMPLETE, MemberStage.DONE} else "working"


def has_ended(members: Mapping[str, GroupMember]) -> bool:
    return all(member.stage in _ENDED_STAGES for member in members.values())


def has_succeeded(members: Mapping[str, GroupMember]) -> bool:
    return all(member.stage is MemberStage.DONE for member in members.values())
