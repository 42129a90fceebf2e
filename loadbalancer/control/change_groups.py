"""Makes a change to several services succeed or fail as one. No I/O.

This is a two-phase commit. Each service deploys its part, and waits just before the update that would make it
final. When all have got that far, they finish. When one fails, the others return to their old versions, which
are still their current ones. A rollback of several services is such a change too.

The decision is not stored. It follows from what each service has stored, so a restart arrives at it again.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import Enum, auto

from loadbalancer.config.services import DEFAULT_SERVICE, RouteKey
from loadbalancer.control.desired_state import ChangeGroup, DesiredServices, ServiceRemoval, index_by_name
from loadbalancer.control.routes import overlap
from loadbalancer.fleet.model.group_decision import GroupDecision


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
    """

    stage: MemberStage
    gained: Collection[RouteKey] = ()
    lost: Collection[RouteKey] = ()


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


def record_removal(
    state: DesiredServices, project: str, changed: Collection[str], id: str, now: float
) -> DesiredServices:
    """Return `state` with the services that a change removes, so that `rollback` can bring them back.

    Args:
        state: The state with the change's wanted services.
        id: The ID of the change.
    """
    if not changed:
        return state

    wanted = index_by_name(state.wanted)
    removed = []
    for entry in state.services:
        is_removed = entry.project == project and entry.name in changed and entry.name not in wanted
        is_sample = entry.name == DEFAULT_SERVICE and entry.is_sample
        if is_removed and not entry.is_new and not is_sample:
            removed.append(entry)

    # `rollback` addresses a service, so it cannot reach a project that has none left.
    if not removed or all(entry.project != project for entry in state.wanted):
        return state.with_removal(project, None)

    return state.with_removal(project, ServiceRemoval(group=id, started_at=now, services=tuple(removed)))


def end_group(
    state: DesiredServices, project: str, members: Mapping[str, GroupMember], now: float
) -> DesiredServices:
    """Return `state` without the project's group if nothing depends on it any more, or else unchanged."""
    group = state.groups[project]
    rollback = group.rollback

    if has_succeeded(members):
        if rollback is not None and (rollback.removed or rollback.restored):
            removal = ServiceRemoval(group=group.id, started_at=now, rollback_key=rollback.key)
            state = state.with_removal(project, removal)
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
            failure = f"{subject} {'was aborted' if stage is MemberStage.ABORTED else 'has failed'}"

            # The others follow an aborted change as a user's rollback, which a rollback already is.
            is_aborted = stage is MemberStage.ABORTED and not is_rollback
            decision = GroupDecision(
                may_switch=False, may_finish=False, failure=failure, is_aborted=is_aborted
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


def has_ended(members: Mapping[str, GroupMember]) -> bool:
    return all(member.stage in _ENDED_STAGES for member in members.values())


def has_succeeded(members: Mapping[str, GroupMember]) -> bool:
    return all(member.stage is MemberStage.DONE for member in members.values())
