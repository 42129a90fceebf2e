"""Formats the lists of paths and the remedies that the notes about data share. No I/O."""

import json
from collections.abc import Collection, Iterable, Sequence
from pathlib import PurePath, PurePosixPath

from loadbalancer.api.findings import Finding, Kind
from loadbalancer.api.problems import Remedy
from loadbalancer.config.values.data_paths import (
    FILE_PREFIX,
    PersistentPath,
    is_covered,
    parse_paths,
)
from loadbalancer.config.values.mounts import Mount

MAX_LISTED_PATHS = 10
"""A note names no more paths. If the user keeps those, the next plan names the others."""

REPLACED_LINK_ADVICE = (
    "if the program replaces that path, move it into a directory, together with any journal such as a -wal "
    "file, and name that directory in persist"
)


def advise_on_written_data(
    entries: Sequence[str], persist: Sequence[str], disposable: Sequence[str]
) -> list[Remedy]:
    """Return the line that keeps the data at `entries`, and the line that gives it up.

    Args:
        persist: The present value of that key, which the first line extends.
        disposable: The present value of that key, which the second line extends.
    """
    listed = entries[:MAX_LISTED_PATHS]
    kept = [text for text in persist if not is_covered(PersistentPath.parse(text).path, parse_paths(listed))]
    paths = (text.removeprefix(FILE_PREFIX) for text in listed)
    return [
        Remedy("to keep it, set", f"persist = {_format_list([*kept, *listed])}"),
        advise_on_discarding(disposable, paths),
    ]


def advise_on_discarding(
    present: Collection[str], added: Iterable[str], *, is_compose: bool = False
) -> Remedy:
    """Return the line that extends `disposable` by the `added` entries."""
    value = _format_list([*present, *list(dict.fromkeys(added))[:MAX_LISTED_PATHS]])
    if is_compose:
        return Remedy("if it may be lost, add this to x-loadbalancer", f"disposable: {value}")
    return Remedy("if it may be lost, set", f"disposable = {value}")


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
    if wider := next((outer for outer in added if PurePosixPath(outer.target) in target.parents), None):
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


def _format_list(entries: Sequence[str]) -> str:
    return json.dumps(entries, ensure_ascii=False)
