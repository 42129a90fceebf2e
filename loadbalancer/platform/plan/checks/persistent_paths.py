"""Finds what changing or removing a service does to the data of its process replicas. No I/O."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from loadbalancer.api.advice import advise_on_discarding
from loadbalancer.api.findings import Finding, Kind
from loadbalancer.artifacts.folders.data_comparison import FolderData
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.values.data_paths import (
    FILE_PREFIX,
    PersistentPath,
    is_covered,
    parse_paths,
)
from loadbalancer.platform.deploy.version_folder import needs_rebuild
from loadbalancer.platform.plan.change import ChangePlan, Edit, Removal
from loadbalancer.platform.plan.checks.advice import is_given_up, list_paths
from loadbalancer.platform.plan.checks.folders import check_new_folder, check_same_folder
from loadbalancer.platform.plan.facts import ServiceData
from loadbalancer.platform.plan.renaming import get_former_name
from loadbalancer.platform.state.service_list import ServiceEntry


def check_edit(plan: ChangePlan, edit: Edit) -> Iterator[Finding]:
    return check_persistent_paths(edit.entry, edit.new_spec, plan.facts.data[edit.name])


def check_persistent_paths(
    entry: ServiceEntry, planned: ServiceSpec | None, data: ServiceData
) -> Iterator[Finding]:
    """Yield the notes about the files of a service's process replicas.

    Args:
        planned: The spec of the new version, or None if the request creates none.
    """
    before = data.active.options.persist if data.active else []
    persist = entry.options.persist
    yield from _check_added_paths(entry, before, data.own)

    removed = [
        text for text in before if not is_covered(PersistentPath.parse(text).path, parse_paths(persist))
    ]
    for text in removed:
        yield _check_removed_path(entry, text)
    yield from _check_merged_files(entry.name, data.own)

    # A path that this change removes has its note above, which does not name the files that a narrowed path
    # leaves out.
    reported = parse_paths(removed)
    unlinked = [text for text in data.own.unlinked if PersistentPath.parse(text).path not in reported]

    # The data of a renamed service takes precedence over the uploaded files.
    former = get_former_name(entry)
    inherited = parse_paths(
        data.others[former.service].linked if former and former.service in data.others else ()
    )
    seeded = [text for text in data.own.seeded if PersistentPath.parse(text).path not in inherited]
    own, disposable = replace(data.own, unlinked=unlinked, seeded=seeded), entry.options.disposable

    if planned is None or not changes_folder(entry, data.running, planned):
        yield from check_same_folder(entry.name, persist, disposable, own)
    elif entry.project or planned.files != data.running.files:
        # Outside a project, a rebuild that would lose files is skipped, and so only another folder counts.
        yield from check_new_folder(entry.name, persist, disposable, own)


def _check_removed_path(entry: ServiceEntry, text: str) -> Finding:
    summary, disposable = _describe_removal(text, entry.options.persist), entry.options.disposable
    if is_given_up(PersistentPath.parse(text).path, disposable):
        return Finding(Kind.NOTICE, entry.name, summary)

    remedies = [
        f'to use that data, deploy with "{text}" in persist',
        advise_on_discarding(disposable, [text.removeprefix(FILE_PREFIX)]),
    ]
    return Finding(Kind.DETACHES_DATA, entry.name, summary, remedies, cost="data")


def _describe_removal(text: str, persist: Sequence[str]) -> str:
    removed = PersistentPath.parse(text).path
    if any(path.is_relative_to(removed) for path in parse_paths(persist)):
        return f"persist now names only a part of `{text}`; new code starts without any other files there"
    return f"`{text}` is no longer in persist, so new code starts without it; it stays on the server"


def changes_folder(entry: ServiceEntry, running: ServiceSpec, planned: ServiceSpec) -> bool:
    # Until the code is uploaded, the planned version has no folder, and only its digest tells.
    is_same_folder = planned.files == running.files or (bool(planned.code) and not planned.files)
    if planned.code != running.code or not is_same_folder:
        return True
    return needs_rebuild(running, planned, entry.options.build_command or "")


def _check_added_paths(entry: ServiceEntry, before: Sequence[str], data: FolderData) -> Iterator[Finding]:
    """Yield a note for each new persistent path that may be meant as a file, but would become a directory."""
    known = parse_paths([*before, *data.linked])
    for text in entry.options.persist:
        added = PersistentPath.parse(text)
        if added.path not in known and added.is_directory and not added.is_declared:
            message = (
                f"`{text}` in persist becomes a directory unless it already exists; "
                f"write `{text}/` for a directory, or `{FILE_PREFIX}{text}` for a file"
            )
            yield Finding(Kind.NOTICE, entry.name, message)


def _check_merged_files(name: str, data: FolderData) -> Iterator[Finding]:
    if data.unattached:
        message = f"the running version restarts once to make {list_paths(data.unattached)} persistent"
        yield Finding(Kind.NOTICE, name, message)
    for text in data.recovered:
        message = f"`{text}` also gets the files that earlier versions have written there"
        yield Finding(Kind.NOTICE, name, message)
    for text in data.conflicting:
        message = (
            f"an earlier version has other contents in `{text}` than the persistent data; "
            f"its files are kept in {data.conflicts_folder}"
        )
        yield Finding(Kind.LEAVES_FILES, name, message)


def check_removal(plan: ChangePlan, removal: Removal) -> Iterator[Finding]:
    name = removal.entry.name
    data = plan.facts.data.get(name, ServiceData()).own
    if data.written:
        message = (
            f"it has written data outside persist: {list_paths(data.written)}; it stays in "
            f"{data.running_folder}, and a later `up` takes it over if persist names it"
        )
        yield Finding(Kind.LEAVES_FILES, name, message)

    if removal.was_wanted:
        yield from _check_later_backups(removal.entry, plan.wanted)


def _check_later_backups(removed: ServiceEntry, remaining: Sequence[ServiceEntry]) -> Iterator[Finding]:
    """Yield a note if the backups of a project will lack the data of a service that leaves it."""
    siblings = [entry for entry in remaining if entry.project and entry.project == removed.project]
    taken_over = {source for entry in siblings for source in entry.volumes}
    has_volume = any(not source.startswith("/") for source in removed.volumes.keys() - taken_over)

    if siblings and (has_volume or removed.options.persist):
        message = "its data stays, so `backup` fails until you bring the service back, or `forget` it"
        yield Finding(Kind.NOTICE, removed.name, message)


def check_services_left_removed(plan: ChangePlan) -> Iterator[Finding]:
    """Yield a note for each service that stays removed when its project returns after `down`."""
    state, project = plan.state, plan.request.project
    if any(entry.project == project for entry in state.wanted):
        return

    returning = {entry.name for entry in plan.wanted if entry.project == project}
    for name in state.retired if returning else ():
        if state.retired_projects.get(name) == project and name not in returning:
            message = f"it stays removed; while it has data, `backup` fails, unless you run `forget {name}`"
            yield Finding(Kind.NOTICE, name, message)
