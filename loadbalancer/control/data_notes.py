"""Finds the steps of a plan that would detach or share data. No I/O.

If the user has edited the mount in question, the note is a warning. If the step is a side effect of something
else, the note asks the client for a confirmation.
"""

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import PurePosixPath
from posixpath import normpath

from loadbalancer.api.commands import Command, Message
from loadbalancer.api.plan import PlanNote, make_data_note
from loadbalancer.artifacts.folder_manager import FolderData
from loadbalancer.artifacts.persistent_paths import REPLACED_DIRECTORY, is_assumed_directory
from loadbalancer.config.mounts import Mount, list_data_mounts
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.control.desired_state import ServiceEntry, describe_owner
from loadbalancer.error_codes import ErrorCode
from loadbalancer.errors import ConflictError

MAX_LISTED_PATHS = 10


def check_detached_volumes(
    name: str, running: ServiceSpec, planned: ServiceSpec, configured: ServiceSpec | None
) -> Iterator[PlanNote]:
    """Yield a note for each writable volume of the running version that the planned version lacks.

    Args:
        configured: What the same file asked for last time, or None if the service came from another file.
    """
    kept = {*map(_describe_volume, list_data_mounts(planned.all_volumes))}
    places = {(mount.source, mount.target) for mount in list_data_mounts(planned.all_volumes)}
    known = {*map(_describe_volume, list_data_mounts(configured.all_volumes if configured else ()))}
    for mount in list_data_mounts(running.all_volumes):
        volume = _describe_volume(mount)
        if mount.is_writable and volume not in kept:
            message = f"the new version does not mount {volume}; its data stays on the server"
            yield make_data_note(name, "detaches_data", message, is_edited=volume in known)
        elif mount.is_writable and (mount.source, mount.target) not in places:
            message = f"the new version no longer mounts {volume} at {mount.target}"
            yield make_data_note(name, "detaches_data", message, is_edited=True)


def _describe_volume(mount: Mount) -> str:
    return f"the volume {mount.source}" if mount.source else f"the anonymous volume at {mount.target}"


def check_shared_volumes(
    entry: ServiceEntry,
    previous: ServiceEntry | None,
    writers: Mapping[str, Sequence[ServiceEntry]],
    owners: Mapping[str, str],
    dropped: Collection[str],
) -> Iterator[PlanNote]:
    """Yield a note for each volume that a service shares without declaring it.

    Args:
        writers: The services that write to each volume after the change.
        owners: The owner of each volume before the change.
        dropped: The project's services that keep running although its file no longer has them.

    Raises:
        ConflictError: A project would start to use a volume of another owner.
    """
    declared = {*map(normpath, entry.options.get("shared_volume", ()))}
    for source, is_writable in entry.volumes.items():
        if source in declared:
            continue
        before = previous.volumes if previous else {}
        is_new = source not in before or (is_writable and not before[source])
        others = [other for other in writers.get(source, ()) if other.name != entry.name]
        owner = owners.get(source, entry.project)
        moves_with_service = previous is not None and previous.project == owner and not is_new
        remedy = f'to share the data, add shared-volume = "{source}"'
        if owner != entry.project and not moves_with_service:
            message = f"the volume {source} belongs to {describe_owner(owner)}; choose another name; {remedy}"
            if is_new and entry.project:
                raise ConflictError(
                    f"volume of the service {entry.name}: {message}", code=ErrorCode.VOLUME_IN_USE
                )
            yield make_data_note(entry.name, "shares_data", message, is_edited=True)
        elif is_new and is_writable and others:
            other = next((other.name for other in others if other.name in dropped), others[0].name)
            if other in dropped:
                remedy = Message("if you have renamed that service, first run: ", Command("down", [other]))
            message = Message(f"the service {other} also writes to the volume {source}; ", remedy)
            yield make_data_note(entry.name, "shares_data", message, is_edited=other not in dropped)


def index_writers(services: Sequence[ServiceEntry]) -> dict[str, list[ServiceEntry]]:
    """Return the services that write to each volume."""
    writers: dict[str, list[ServiceEntry]] = {}
    for entry in services:
        for source, is_writable in entry.volumes.items():
            if is_writable:
                writers.setdefault(source, []).append(entry)
    return writers


def check_detached_paths(
    entry: ServiceEntry, previous: ServiceEntry | None, previous_paths: Sequence[str], data: FolderData
) -> Iterator[PlanNote]:
    """Yield notes about the files of process replicas that the next folder will not have."""
    is_same_file = not entry.project or (previous or entry).project == entry.project
    data = replace(data, unlinked=[*dict.fromkeys([*previous_paths, *data.unlinked])])
    return check_folder_data(entry.name, entry.persistent_paths, data, is_edited=is_same_file)


def check_added_paths(entry: ServiceEntry, previous_paths: Sequence[str]) -> Iterator[PlanNote]:
    """Yield a note for each new persistent path that may be meant as a file, but would become a directory."""
    for path in entry.persistent_paths:
        if path not in previous_paths and is_assumed_directory(path):
            message = (
                f"`{path}` in persist becomes a directory unless it already exists; "
                f"write `{path}/` for a directory, or give the name of a file an extension"
            )
            yield PlanNote(service=entry.name, code="notice", message=message)


def check_folder_data(
    name: str, persistent: Sequence[str], data: FolderData, *, is_edited: bool = True
) -> Iterator[PlanNote]:
    """Yield the notes about a switch to another folder. `is_edited` is true if the user set `persist`."""
    for path in data.unlinked:
        if not any(map(PurePosixPath(path).is_relative_to, persistent)):
            message = (
                f"`{path}` is no longer in persist, so new code starts without it; it stays on the server"
            )
            yield make_data_note(name, "detaches_data", message, is_edited=is_edited)
    for path in data.diverged:
        message = (
            f"the running version's `{path}` is not the persistent copy that the next version gets; "
            f"it stays in {data.running_folder}, and `exec` can copy it from there"
        )
        yield make_data_note(name, "detaches_data", message, is_edited=False)
    for path in data.shadowed:
        message = (
            f"`{path}` is persistent, so the next version's own files at that path are not used; "
            f"they stay in {data.new_folder}/{REPLACED_DIRECTORY}"
        )
        yield PlanNote(service=name, code="leaves_files", message=message)
    for path in data.seeded:
        message = f"the uploaded `{path}` becomes the persistent data, even if this deployment fails"
        yield PlanNote(service=name, code="seeds_data", message=message)
    if data.written:
        listed = data.written[:MAX_LISTED_PATHS]
        rest = f" and {len(data.written) - len(listed)} more" if listed != data.written else ""
        message = (
            f"the running version has written files that no other version gets: {', '.join(listed)}{rest}; "
            f"to keep them, deploy persist = {json.dumps([*persistent, *listed], ensure_ascii=False)} while "
            "that version runs (`rollback` can return to it)"
        )
        yield PlanNote(service=name, code="leaves_files", message=message)


def check_removed_service(name: str, data: FolderData) -> Iterator[PlanNote]:
    if data.written:
        message = (
            f"has written files outside persist, such as {data.written[0]}; they stay in "
            f"{data.running_folder}, and a later `up` with other code starts without them"
        )
        yield PlanNote(service=name, code="leaves_files", message=message)


def check_renamed_paths(entry: ServiceEntry, dropped: Mapping[str, Sequence[str]]) -> Iterator[PlanNote]:
    """Yield a note if a new service seems to be a renamed one, whose persistent paths it does not get."""
    for other, paths in dropped.items():
        normalized = {*map(normpath, paths)}
        if common := sorted(path for path in entry.persistent_paths if normpath(path) in normalized):
            message = (
                f"starts without the data in {', '.join(common)}, which stays with the service {other}; "
                "if you have not renamed that service, this is harmless"
            )
            yield make_data_note(entry.name, "detaches_data", message, is_edited=False)
