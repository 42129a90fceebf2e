"""Finds the data that a renamed service takes over, or that stays with its former name. No I/O."""

import json
from collections.abc import Iterator, Mapping

from loadbalancer.api.commands import Command, Message
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.findings import Finding, Kind
from loadbalancer.artifacts.folders.data_comparison import FolderData
from loadbalancer.config.values.data_paths import FormerName, is_covered, parse_paths
from loadbalancer.errors import ConflictError
from loadbalancer.platform.plan.change import ChangePlan, Edit
from loadbalancer.platform.plan.renaming import format_key, get_former_name, is_known
from loadbalancer.platform.state.service_list import DesiredServiceList, ServiceEntry, describe_owner


def check_edit(plan: ChangePlan, edit: Edit) -> Iterator[Finding]:
    data = plan.facts.data[edit.name]
    return check_renamed_service(plan.state, edit.entry, data.others, has_version=bool(data.running.files))


def check_renamed_service(
    state: DesiredServiceList, entry: ServiceEntry, others: Mapping[str, FolderData], *, has_version: bool
) -> Iterator[Finding]:
    """Yield the notes about the data that a service takes over, or that stays with its former name.

    Args:
        others: The data of the service that `renamed-from` names, if that has yet to take effect. Unless
            the server knows that service, also the data of each candidate.

    Raises:
        ConflictError: The service that `renamed-from` names is still running, or has another owner.
    """
    former = get_former_name(entry)
    if former is not None and former.service in others:
        if is_known(state, former.service):
            yield from _check_takeover(state, entry, former, others[former.service], has_version=has_version)
            return

        # That is harmless on a new server. If the name is mistyped, a candidate below causes a question.
        message = f"renamed-from: the server has no service {former.service}, so nothing is taken over"
        yield Finding(Kind.NOTICE, entry.name, message)

    for name, data in others.items():
        if is_known(state, name):
            yield from _check_candidate(state, entry, name, data)


def _check_takeover(
    state: DesiredServiceList, entry: ServiceEntry, former: FormerName, data: FolderData, *, has_version: bool
) -> Iterator[Finding]:
    name = former.service

    # A destination or another project may have a service of that name, whose data is not meant.
    owner = state.projects.get(name, "")
    if owner != former.project:
        raise ConflictError(
            f"renamed-from of the service {entry.name}: {name} belongs to {describe_owner(owner)}; to take "
            f"over its data, write {format_key(entry, FormerName(owner, name))}",
            code=ErrorCode.SERVICE_IN_USE,
        )
    if name not in state.retired:
        problem = f"renamed-from of the service {entry.name}: {name} may still write to its data; "
        raise ConflictError(
            Message(problem, _advise_on_removal(entry, former)), code=ErrorCode.SERVICE_IN_USE
        )

    if entry.options.persist:
        message = f"it gets a copy of the persistent data of the service {name}"
        if has_version:
            message += "; a file that both services have stays as it is here"
        yield Finding(Kind.NOTICE, entry.name, message)

    for text in data.diverged:
        message = (
            f"the last version of the service {name} had other contents in `{text}` than its persistent "
            f"data; they stay in {data.running_folder}"
        )
        yield Finding(Kind.DETACHES_DATA, entry.name, message, cost="data")

    if left := [*data.unlinked, *data.written]:
        persist = json.dumps([*entry.options.persist, *left], ensure_ascii=False)
        message = (
            f"it starts without {', '.join(left)} of the service {name}; to take that over too, set "
            f"persist = {persist}"
        )
        yield Finding(Kind.DETACHES_DATA, entry.name, message, cost="data")


def _check_candidate(
    state: DesiredServiceList, entry: ServiceEntry, name: str, data: FolderData
) -> Iterator[Finding]:
    found = [*data.linked, *data.written]
    wanted = parse_paths(entry.options.persist)
    common = [
        text
        for text, path in zip(found, parse_paths(found), strict=True)
        if is_covered(path, wanted) or any(other.is_relative_to(path) for other in wanted)
    ]

    # Each of the two signs can be a coincidence: every Django site has a `db.sqlite3`, and a project may
    # replace one service with another. One of them causes a warning, and both a question.
    is_related = _is_related(state, entry, name)
    if not (common or (found and is_related)):
        return
    if not is_related and _is_other_site(state, entry, name):
        return

    former = FormerName(state.projects[name], name)
    remedy = f"set {format_key(entry, former)}"
    if not common:
        remedy += f" and persist = {json.dumps([*entry.options.persist, *found], ensure_ascii=False)}"
    if name not in state.retired:
        remedy = Message(f"{remedy}, and ", _advise_on_removal(entry, former))

    message = Message(
        f"it starts without the data in {', '.join(common or found)}, which stays with the service {name}; "
        "if you have renamed that service or its project, ",
        remedy,
    )
    yield Finding(
        Kind.DETACHES_DATA, entry.name, message, cost="data" if bool(common) and is_related else None
    )


def _is_related(state: DesiredServiceList, entry: ServiceEntry, name: str) -> bool:
    """Return whether the service `name` came from the same project or file as `entry`, or had its hosts."""
    if state.projects[name] == entry.project:
        return True

    ours = entry.origin
    theirs = state.owners[name]["origin"] if name in state.owners else None
    if ours is None or theirs is None:
        return False
    return ours["checkout"] == theirs["checkout"] or not set(ours["hosts"]).isdisjoint(theirs["hosts"])


def _is_other_site(state: DesiredServiceList, entry: ServiceEntry, name: str) -> bool:
    """Return whether the origins show that the unrelated service `name` ran another application.

    A project can change its name, its directory and its host at once, but then still has its Git history.
    """
    ours = entry.origin
    theirs = state.owners[name]["origin"] if name in state.owners else None
    if ours is None or theirs is None:
        return False

    if ours["repository"] and theirs["repository"]:
        return {*ours["repository"], *ours["commits"]}.isdisjoint([*theirs["repository"], *theirs["commits"]])
    return bool(ours["hosts"] and theirs["hosts"]) and set(ours["hosts"]).isdisjoint(theirs["hosts"])


def _advise_on_removal(entry: ServiceEntry, former: FormerName) -> str:
    if not former.project:
        names = f"the service {former.service}" if entry.project else f"{former.service} and {entry.name}"
        return f"first apply a configuration without {names}"

    project = "" if former.project == entry.project else former.project
    return Message("first run: ", Command("down", [former.service], project=project))
