"""The updates that commands make to the desired state of all services. No I/O.

`ServiceManager` stores the result of each, and its loop then makes the services match it.
"""

from collections.abc import Collection, Sequence

from loadbalancer.platform.plan.change_groups import (
    MemberStage,
    decide_remote,
    describe_remote,
    record_list_change,
    share_group,
)
from loadbalancer.platform.state.service_list import (
    ChangeGroup,
    DesiredServiceList,
    LoadedConfig,
    ServiceEntry,
    index_by_name,
)


def want_services(
    state: DesiredServiceList, services: Sequence[ServiceEntry], given: LoadedConfig
) -> DesiredServiceList:
    """Return `state` with the services that a user asks for, which ends any recovery of a lost state."""
    return state.with_services(services, given).model_copy(update={"recovery": ""})


def replace_group(
    state: DesiredServiceList,
    project: str,
    group: ChangeGroup | None,
    changed: Collection[str],
    shared_change: str,
    now: float,
) -> DesiredServiceList:
    """Return `state` with the group of a project's new change.

    Args:
        group: The services that must wait for each other on this load balancer, if any must.
        shared_change: The ID of the change, if other load balancers take part in it. Even a single service
            then needs a group, in which it waits for them.
    """
    if shared_change and (changed or (group and not group.rollback)):
        services = group.services if group else tuple(changed)
        group = share_group(ChangeGroup(id=shared_change, services=services), shared_change, now)
    return state.with_group(project, group)


def remove_services(
    state: DesiredServiceList, project: str, remaining: Sequence[ServiceEntry], id: str, now: float
) -> DesiredServiceList:
    """Return `state` after the `down` with this ID. The removed services no longer wait for any other."""
    names = index_by_name(remaining)
    if (group := state.groups.get(project)) is not None:
        members = tuple(name for name in group.services if name in names)
        state = state.with_group(project, group.model_copy(update={"services": members}))

    removed = index_by_name(state.wanted).keys() - names
    return record_list_change(want_services(state, remaining, state.given), project, removed, id, now)


def restore_services(
    state: DesiredServiceList,
    wanted: Sequence[ServiceEntry],
    active: Sequence[ServiceEntry],
    volume_owners: dict[str, str],
) -> DesiredServiceList:
    """Return `state` with the services of a backup. They keep the routes that were `active`, because a change
    may have been incomplete.
    """
    services = tuple(entry.model_copy(update={"is_new": True}) for entry in active)
    owners = state.volume_owners | volume_owners
    state = want_services(state, wanted, state.given)
    return state.model_copy(update={"services": services, "volume_owners": owners})


def find_shared_group(state: DesiredServiceList, project: str, shared_change: str) -> ChangeGroup | None:
    group = state.groups.get(project)
    return group if group and group.remote and group.remote.id == shared_change else None


def decide_shared_change(
    state: DesiredServiceList, project: str, shared_change: str, failure: str, now: float
) -> DesiredServiceList:
    """Return `state` with the result that a change has had on the other load balancers."""
    group = find_shared_group(state, project, shared_change)
    if group is None:
        return state
    return state.with_group(project, decide_remote(group, failure, now))


def take_over_rollback(
    state: DesiredServiceList, project: str, shared_change: str, now: float
) -> DesiredServiceList:
    """Return `state` as a later `rollback` continues the project's, because the first client may have died.

    Args:
        shared_change: The ID under which the later command will decide, or empty if it concerns no other load
            balancer.
    """
    group = state.groups.get(project)
    if group is None or group.rollback is None or group.remote is None:
        return state
    if describe_remote(group.remote, now).stage is not MemberStage.WORKING:
        return state

    if shared_change:
        return state.with_group(project, share_group(group, shared_change, now))
    return state.with_group(project, decide_remote(group, "", now))
