"""Finds the files that a change would leave behind in a version's folder. No I/O."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from loadbalancer.api.commands import Command
from loadbalancer.api.findings import Finding, Kind
from loadbalancer.api.problems import Remedy
from loadbalancer.artifacts.folders.data_comparison import FolderData
from loadbalancer.artifacts.folders.persistent_paths import REPLACED_DIRECTORY
from loadbalancer.platform.plan.checks.advice import (
    REPLACED_LINK_ADVICE,
    advise_on_written_data,
    list_paths,
)
from loadbalancer.platform.plan.facts import Switch


def check_switch(switch: Switch) -> Iterator[Finding]:
    name, data, options = switch.name, switch.folder, switch.service.config.data

    if switch.folder_error:
        summary = f"cannot check whether files are left behind: {switch.folder_error}"
        yield Finding(Kind.LEAVES_FILES, name, summary)
    elif switch.running.spec.files != switch.target.spec.files:
        check = _check_earlier_folder if switch.is_rollback else check_new_folder
        yield from check(name, options.persist, options.disposable, data)
    else:
        yield from check_same_folder(name, options.persist, options.disposable, data)

        # The folder does not record which of its versions has used which path, so every rollback warns.
        if switch.is_rollback:
            yield from _check_earlier_code(name, data)


def check_same_folder(
    name: str, persist: Sequence[str], disposable: Sequence[str], data: FolderData
) -> Iterator[Finding]:
    """Yield the warnings for a change that keeps a folder whose links no longer match `persist`.

    No file is left behind then. But a command or a variable may decide which path the program uses, and only
    the user knows whether it does.
    """
    for text in data.diverged:
        if text in data.unattached:
            yield _describe_divergence(name, text, data)

    if data.unlinked:
        summary = (
            f"the running version has data that is no longer in persist: {list_paths(data.unlinked)}; new "
            "code starts without it"
        )
        remedies = [
            "if the program now uses another path, copy it there with `exec`",
            *advise_on_written_data(name, FolderData(unlinked=data.unlinked), persist, disposable),
        ]
        yield Finding(Kind.LEAVES_FILES, name, summary, remedies)


def _describe_divergence(name: str, text: str, data: FolderData) -> Finding:
    summary = (
        f"the running version has other contents in `{text}` than the persistent data that the next "
        f"version gets; its files are kept in {data.conflicts_folder}"
    )
    remedy = "if they are the newer ones, copy them back afterwards with `exec`"
    if text not in data.unattached:
        remedy = REPLACED_LINK_ADVICE
    return Finding(Kind.DETACHES_DATA, name, summary, [remedy], cost="data")


def _check_earlier_folder(
    name: str, persist: Sequence[str], disposable: Sequence[str], data: FolderData
) -> Iterator[Finding]:
    """Yield the notes about a rollback to another folder."""
    if data.next_own_copies:
        summary = (
            f"the earlier version keeps its own {list_paths(data.next_own_copies)} instead of the persistent "
            "data, so it lacks what later versions have written there"
        )
        remedy = Remedy("to avoid that, check out the earlier code, and run", Command("up"))
        yield Finding(Kind.DETACHES_DATA, name, summary, [remedy], cost="data")

    shadowed = [text for text in data.shadowed if text not in data.next_own_copies]
    yield from check_new_folder(name, persist, disposable, replace(data, shadowed=shadowed))


def _check_earlier_code(name: str, data: FolderData) -> Iterator[Finding]:
    """Yield a warning if the target of a rollback may use paths that have left `persist`."""
    if data.formerly_persistent:
        summary = (
            f"the earlier version may use {list_paths(data.formerly_persistent)}, which is no longer in "
            "persist, so it and later versions do not see each other's writes"
        )
        remedy = "if no version needs that path, add it to disposable"
        yield Finding(Kind.LEAVES_FILES, name, summary, [remedy])


def check_new_folder(
    name: str, persist: Sequence[str], disposable: Sequence[str], data: FolderData
) -> Iterator[Finding]:
    """Yield the notes about a switch to another folder."""
    # The links stay in a folder after a path has left `persist`, so its version may still be writing there.
    if left := data.undeclared:
        summary = f"the running version has written data that the next version lacks: {list_paths(left)}"
        remedies = advise_on_written_data(name, data, persist, disposable)
        yield Finding(Kind.LEAVES_FILES, name, summary, remedies, cost="data")

    for text in data.diverged:
        yield _describe_divergence(name, text, data)

    yield from _check_earlier_code(name, data)

    for text in data.shadowed:
        message = (
            f"`{text}` is persistent, so the next version's own files at that path are not used; "
            f"they stay in {data.new_folder}/{REPLACED_DIRECTORY}"
        )
        remedy = "to deploy such files, keep them outside the paths in persist"
        yield Finding(Kind.LEAVES_FILES, name, message, [remedy])

    for text in data.seeded:
        message = f"the uploaded `{text}` becomes the persistent data, even if this deployment fails"
        yield Finding(Kind.SEEDS_DATA, name, message)
