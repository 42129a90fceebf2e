"""Finds the files that a change would leave behind in a version's folder. No I/O."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import PurePath

from loadbalancer.api.commands import Command
from loadbalancer.api.plan import PlanNote, make_data_note, make_detachment_note, make_note
from loadbalancer.api.problems import Problem, Remedy
from loadbalancer.artifacts.folders.data_comparison import FolderData
from loadbalancer.artifacts.folders.persistent_paths import REPLACED_DIRECTORY
from loadbalancer.config.values.data_paths import (
    PersistentPath,
)
from loadbalancer.platform.plan.checks.advice import (
    advise_on_replaced_link,
    advise_on_written_data,
    list_paths,
)


def check_same_folder(
    name: str, persist: Sequence[str], disposable: Sequence[str], data: FolderData
) -> Iterator[PlanNote]:
    """Yield the warnings for a change that keeps a folder whose links no longer match `persist`.

    No file is left behind then. But a command or a variable may decide which path the program uses, and only
    the user knows whether it does.
    """
    for text in data.diverged:
        if text in data.unattached:
            yield make_detachment_note(name, _describe_divergence(name, text, data))

    if data.unlinked:
        problem = Problem(
            f"the running version has data that is no longer in persist: {list_paths(data.unlinked)}; new "
            "code starts without it",
            "if the program now uses another path, copy it there with `exec`",
            *advise_on_written_data(data.unlinked, persist, disposable),
        )
        yield make_note(name, "leaves_files", problem)


def _describe_divergence(name: str, text: str, data: FolderData) -> Problem:
    summary = (
        f"the running version has other contents in `{text}` than the persistent data that the next "
        f"version gets; its files are kept in {data.conflicts_folder}"
    )
    if text in data.unattached:
        return Problem(summary, "if they are the newer ones, copy them back afterwards with `exec`")
    return Problem(summary, advise_on_replaced_link(name, PersistentPath.parse(text).path))


def check_earlier_folder(
    persist: Sequence[str], disposable: Sequence[str], data: FolderData
) -> Iterator[PlanNote]:
    """Yield the notes about a rollback to another folder."""
    if data.next_own_copies:
        message = Problem(
            f"the earlier version keeps its own {list_paths(data.next_own_copies)} instead of the persistent "
            "data, so it lacks what later versions have written there",
            Remedy("to avoid that, check out the earlier code, and run", Command("up")),
        )
        yield make_data_note("", "detaches_data", message, is_edited=False)

    shadowed = [text for text in data.shadowed if text not in data.next_own_copies]
    yield from check_new_folder("", persist, disposable, replace(data, shadowed=shadowed))


def check_earlier_code(name: str, data: FolderData) -> Iterator[PlanNote]:
    """Yield a warning if the target of a rollback may use paths that have left `persist`."""
    if data.formerly_persistent:
        problem = Problem(
            f"the earlier version may use {list_paths(data.formerly_persistent)}, which is no longer in "
            "persist, so it and later versions do not see each other's writes",
            "if no version needs that path, add it to disposable",
        )
        yield make_note(name, "leaves_files", problem)


def check_new_folder(
    name: str, persist: Sequence[str], disposable: Sequence[str], data: FolderData
) -> Iterator[PlanNote]:
    """Yield the notes about a switch to another folder."""
    # The links stay in a folder after a path has left `persist`, so its version may still be writing there.
    if left := data.undeclared:
        summary = f"the running version has written data that the next version lacks: {list_paths(left)}"
        remedies = advise_on_written_data(left, persist, disposable)

        # lowdb and json-server save their file by renaming, which would replace the link at its first write.
        if json_file := next((text for text in data.written if text.endswith(".json")), None):
            remedies.append(advise_on_replaced_link(name, PurePath(json_file)))
        yield make_data_note(name, "leaves_files", Problem(summary, *remedies), is_edited=False)

    if data.unknown:
        message = (
            "the running version has written files that the next version lacks: "
            f"{list_paths(data.unknown)}; add them to persist if they are data, or else to disposable"
        )
        yield PlanNote(service=name, code="leaves_files", message=message)

    for text in data.diverged:
        yield make_data_note(name, "detaches_data", _describe_divergence(name, text, data), is_edited=False)

    yield from check_earlier_code(name, data)

    for text in data.shadowed:
        message = (
            f"`{text}` is persistent, so the next version's own files at that path are not used; "
            f"they stay in {data.new_folder}/{REPLACED_DIRECTORY}"
        )
        yield PlanNote(service=name, code="leaves_files", message=message)

    for text in data.seeded:
        message = f"the uploaded `{text}` becomes the persistent data, even if this deployment fails"
        yield PlanNote(service=name, code="seeds_data", message=message)
