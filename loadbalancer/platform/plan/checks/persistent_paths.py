"""Finds what changing or removing a service does to its data. No I/O.

Whatever takes declared data off the site is a question on a terminal. If the user has edited the mount, a
script continues. If the step is a side effect of something else, a script needs a confirmation too.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from loadbalancer.api.plan import PlanNote, make_detachment_note
from loadbalancer.api.problems import Problem
from loadbalancer.artifacts.folders.data_comparison import FolderData
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.values.data_paths import (
    FILE_PREFIX,
    PersistentPath,
    is_covered,
    parse_paths,
)
from loadbalancer.platform.deploy.version_folder import needs_rebuild
from loadbalancer.platform.plan import renaming
from loadbalancer.platform.plan.checks.advice import list_paths
from loadbalancer.platform.plan.checks.folders import check_new_folder, check_same_folder
from loadbalancer.platform.plan.checks.volumes import check_seeded_volumes
from loadbalancer.platform.plan.desired_state import DesiredServices, ServiceEntry
from loadbalancer.platform.plan.service_data import ServiceData


def check_service_data(
    state: DesiredServices, entry: ServiceEntry, planned: ServiceSpec | None, data: ServiceData
) -> Iterator[PlanNote]:
    """Yield the notes about a service's seeded volumes, and about the files of its process replicas.

    Args:
        planned: The spec of the new version, or None if the request creates none.

    Raises:
        ConflictError: The service cannot take over the data that `renamed-from` names.
    """
    if planned is not None:
        yield from check_seeded_volumes(entry.name, data, planned)

    previous = data.active
    before = previous.persistent_paths if previous else []
    persist = entry.persistent_paths
    yield from _check_added_paths(entry, before, data.own)

    # If the service comes from another file, the user has not removed the path, but has never named it.
    is_edited = not entry.project or (previous or entry).project == entry.project
    removed = [
        text for text in before if not is_covered(PersistentPath.parse(text).path, parse_paths(persist))
    ]
    for text in removed:
        remedy = f'to use that data, deploy with "{text}" in persist'
        yield make_detachment_note(
            entry.name, Problem(_describe_removal(text, persist), remedy), is_edited=is_edited
        )

    yield from _check_merged_files(entry.name, data.own)
    disposable = entry.raw.disposable
    if planned is None or not _changes_folder(entry, data.running, planned):
        yield from check_same_folder(entry.name, persist, disposable, data.own)
    elif entry.project:
        # A path that this change removes has its warning above. The files that a narrowed path leaves out
        # still get a question, because that warning does not name them.
        reported = parse_paths(removed)
        unlinked = [text for text in data.own.unlinked if PersistentPath.parse(text).path not in reported]
        yield from check_new_folder(entry.name, persist, disposable, replace(data.own, unlinked=unlinked))

    yield from renaming.check_renamed_service(state, entry, data.others, has_version=bool(data.running.files))


def _describe_removal(text: str, persist: Sequence[str]) -> str:
    removed = PersistentPath.parse(text).path
    if any(path.is_relative_to(removed) for path in parse_paths(persist)):
        return f"persist now names only a part of `{text}`; new code starts without any other files there"
    return f"`{text}` is no longer in persist, so new code starts without it; it stays on the server"


def _changes_folder(entry: ServiceEntry, running: ServiceSpec, planned: ServiceSpec) -> bool:
    # Until the code is uploaded, the planned version has no folder, and only its digest tells.
    is_same_folder = planned.files == running.files or (bool(planned.code) and not planned.files)
    if planned.code != running.code or not is_same_folder:
        return True
    return needs_rebuild(running, planned, entry.raw.build_command or "")


def _check_added_paths(entry: ServiceEntry, before: Sequence[str], data: FolderData) -> Iterator[PlanNote]:
    """Yield a note for each new persistent path that may be meant as a file, but would become a directory."""
    known = parse_paths([*before, *data.linked])
    for text in entry.persistent_paths:
        added = PersistentPath.parse(text)
        if added.path not in known and added.is_directory and not added.is_declared:
            message = (
                f"`{text}` in persist becomes a directory unless it already exists; "
                f"write `{text}/` for a directory, or `{FILE_PREFIX}{text}` for a file"
            )
            yield PlanNote(service=entry.name, code="notice", message=message)


def _check_merged_files(name: str, data: FolderData) -> Iterator[PlanNote]:
    if data.unattached:
        message = f"the running version restarts once to make {list_paths(data.unattached)} persistent"
        yield PlanNote(service=name, code="notice", message=message)
    for text in data.recovered:
        message = f"`{text}` also gets the files that earlier versions have written there"
        yield PlanNote(service=name, code="notice", message=message)
    for text in data.conflicting:
        message = (
            f"an earlier version has other contents in `{text}` than the persistent data; "
            f"its files are kept in {data.conflicts_folder}"
        )
        yield PlanNote(service=name, code="leaves_files", message=message)


def check_removed_service(name: str, data: FolderData) -> Iterator[PlanNote]:
    if data.written:
        message = (
            f"has written data outside persist: {list_paths(data.written)}; it stays in "
            f"{data.running_folder}, and a later `up` takes it over if persist names it"
        )
        yield PlanNote(service=name, code="leaves_files", message=message)


def check_later_backups(removed: ServiceEntry, remaining: Sequence[ServiceEntry]) -> Iterator[PlanNote]:
    """Yield a note if the backups of a project will lack the data of a service that leaves it."""
    siblings = [entry for entry in remaining if entry.project and entry.project == removed.project]
    taken_over = {source for entry in siblings for source in entry.volumes}
    has_volume = any(not source.startswith("/") for source in removed.volumes.keys() - taken_over)

    if siblings and (has_volume or removed.persistent_paths):
        message = "its data stays, so `backup` fails until you bring the service back, or `forget` it"
        yield PlanNote(service=removed.name, code="notice", message=message)


def check_services_left_removed(
    state: DesiredServices, project: str, wanted: Sequence[ServiceEntry]
) -> Iterator[PlanNote]:
    """Yield a note for each service that stays removed when its project returns after `down`."""
    if not project or any(entry.project == project for entry in state.wanted):
        return

    returning = {entry.name for entry in wanted if entry.project == project}
    for name in state.retired if returning else ():
        if state.retired_projects.get(name) == project and name not in returning:
            message = f"it stays removed; while it has data, `backup` fails, unless you run `forget {name}`"
            yield PlanNote(service=name, code="notice", message=message)
