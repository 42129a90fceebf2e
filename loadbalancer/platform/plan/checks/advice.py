"""Formats the lists of paths and the remedies that the notes about data share. No I/O."""

import json
from collections.abc import Collection, Sequence
from pathlib import PurePath, PurePosixPath

from loadbalancer.api.advice import advise_on_discarding
from loadbalancer.api.commands import Command
from loadbalancer.api.findings import Finding, Kind
from loadbalancer.api.problems import Remedy
from loadbalancer.artifacts.folders.data_comparison import FolderData
from loadbalancer.artifacts.folders.file_kinds import has_upload_suffix
from loadbalancer.config.values.data_paths import (
    FILE_PREFIX,
    PersistentPath,
    is_covered,
    parse_paths,
)
from loadbalancer.config.values.mounts import Mount
from loadbalancer.platform.plan.checks.move_script import UPLOAD_DIRECTORY, format_upload_move

MAX_LISTED_PATHS = 10
"""A sentence names no more paths. A line to paste has all of them."""

REPLACED_LINK_ADVICE = (
    "`status` says how to repair the link; if your program itself replaces that path, persist a directory "
    "such as `data/` instead, and move the path into it, with any journal such as a -wal file"
)


def advise_on_written_data(
    name: str, data: FolderData, persist: Sequence[str], disposable: Sequence[str]
) -> list[Remedy]:
    """Return the way to keep the undeclared data of a folder, and the line that gives it up.

    Args:
        persist: The present value of that key, which the first remedy extends.
        disposable: The present value of that key, which the second remedy extends.
    """
    # The next upload will have another name, so one that lies among the code needs a directory of its own.
    suffixes: dict[PurePath, dict[str, None]] = {}
    added, discarded = [], []
    for text in data.undeclared:
        path = PurePath(text)
        if text in data.written and not text.endswith("/") and has_upload_suffix(path):
            suffixes.setdefault(path.parent, {})[path.suffix] = None
            added.append(f"{path.parent / UPLOAD_DIRECTORY}/")
            discarded.append(str(path.with_name(f"*{path.suffix}")))
        else:
            added.append(text)
            discarded.append(text.removeprefix(FILE_PREFIX))

    covered = set(parse_paths(added))
    kept = [text for text in persist if not is_covered(PersistentPath.parse(text).path, covered)]
    line = f"persist = {json.dumps([*kept, *dict.fromkeys(added)], ensure_ascii=False)}"

    keeping = Remedy("to keep it, set", line)
    if suffixes:
        places = ", ".join(f"{directory / UPLOAD_DIRECTORY}/" for directory in suffixes)
        keeping = Remedy(
            f"keeping a directory of the code would hide later versions, so make the program use {places}, "
            f"also in the URLs that it has stored, set `{line}`, and run",
            Command("pause", ["--maintenance"], name),
            Command("exec", ["--", "sh", "-c", format_upload_move(suffixes)], name),
            Command("up"),
            Command("resume", service=name),
        )
    return [warn_of_own_files(keeping, data.mixed), advise_on_discarding(disposable, discarded)]


def warn_of_own_files(remedy: Remedy, directories: Sequence[str]) -> Remedy:
    """Return `remedy` with its precondition, if it keeps `directories` that also hold files of the code."""
    if not directories:
        return remedy
    return Remedy(
        f"first move your code's own files out of {list_paths(directories)}, because no later version "
        f"could change or add one there. {remedy.advice[0].upper()}{remedy.advice[1:]}",
        *remedy.steps,
    )


def is_given_up(path: PurePath, disposable: Collection[str]) -> bool:
    """Return whether `disposable` allows the removal of a persistent path or a volume.

    It must name exactly that path. A pattern such as `*` was not written with declared data in mind.
    """
    return path in parse_paths(disposable)


def summarize_detachment(mount: Mount) -> str:
    return f"the new version does not mount {mount.describe()}; its data stays on the server"


def describe_detachment(
    name: str,
    summary: str,
    mount: Mount,
    disposable: Collection[str] | None,
    *,
    added: Sequence[Mount] = (),
    is_compose: bool = False,
) -> Finding:
    """Return the finding about a mount that a change removes, with the ways to keep its data or give it up.

    Args:
        disposable: The value of that key, or None if it has no effect on the change.
        added: The mounts that the change adds.
    """
    target = PurePosixPath(mount.target)
    if is_given_up(target, disposable or ()):
        return Finding(Kind.NOTICE, name, summary)

    # If the inner volume were mounted again, it would hide what has been written to a wider one.
    if wider := next((outer for outer in added if target.is_relative_to(outer.target)), None):
        remedies = [f"{wider.describe()} takes over {target}; if it lacks any of that data, copy it there"]
    elif is_compose:
        remedies = [f"to use that data, mount it at {target} again"]
    else:
        value = f"{mount.source}:{mount.target}" if mount.source else mount.target
        remedies = [f'to use that data, deploy with "{value}" in volume']

    if disposable is not None:
        remedies.append(advise_on_discarding(disposable, [mount.target], is_compose=is_compose))
    return Finding(Kind.DETACHES_DATA, name, summary, remedies, cost="data")


def list_paths(paths: Sequence[str]) -> str:
    listed = ", ".join(text.removeprefix(FILE_PREFIX) for text in paths[:MAX_LISTED_PATHS])
    if len(paths) > MAX_LISTED_PATHS:
        return f"{listed} and {len(paths) - MAX_LISTED_PATHS} more"
    return listed
