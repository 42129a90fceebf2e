"""Makes a change to several services succeed or fail as one. No I/O.

This is a two-phase commit. Each service deploys its part, and waits just before the update that would make it
final. When all have got that far, they finish. When one fails, the others return to their old versions, which
are still their current ones.

The decision is not stored. It follows from what each service has stored, so a restart arrives at it again.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import Enum, auto

from loadbalancer.config.services import RouteKey
from loadbalancer.control.desired_state import ChangeGroup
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


def decide(members: Mapping[str, GroupMember]) -> dict[str, GroupDecision]:
    """Return what each service of a group must do now."""
    for stage in (MemberStage.FAILED, MemberStage.ABORTED, MemberStage.RETURNED):
        name = next((name for name, member in members.items() if member.stage is stage), None)
        if name is not None:
            is_aborted = stage is MemberStage.ABORTED
            failure = f"the change of {name} {'was aborted' if is_aborted else 'has failed'}"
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
