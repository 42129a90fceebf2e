"""Finds the links to persistent data that a program has deleted or replaced.

A program that saves a file by renaming a new one over it replaces the link, and so never reaches the data.
The newest save therefore becomes the data whenever that is about to be read from elsewhere. The link returns
once the folder is idle, or another folder has a later save. Only the user can tell which copy of a directory
or a database is right.

All functions block, and may raise `OSError` or `BackendError`.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePath

from loadbalancer.artifacts.folders.file_kinds import SQLITE_HEADER, list_journals
from loadbalancer.artifacts.folders.persistent_paths import PersistentPaths
from loadbalancer.artifacts.folders.store import FolderStore
from loadbalancer.artifacts.folders.written_files import WrittenFiles


@dataclass(frozen=True, slots=True)
class BrokenLink:
    """A persistent path at which a version folder no longer leads to the data.

    Args:
        data: Where the data is.
        own_copy: What has replaced the link, or None if the link was deleted.
        is_file: Whether that copy is a file, and not a directory.
    """

    path: PurePath
    data: Path
    own_copy: Path | None
    is_file: bool = False


def list_broken_links(store: FolderStore, name: str, paths: Sequence[PurePath]) -> list[BrokenLink]:
    """Return the broken links of the folder `name`, except at the saves that `collect_saves` handles."""
    persistent = PersistentPaths(store)
    recorded = persistent.read_linked_paths(name)

    broken = []
    for path in paths:
        if path not in recorded or persistent.is_linked(name, path):
            continue
        if list_newest_saves(store, name, [path]) or list_outdated_saves(store, name, [path]):
            continue

        own, data = store.root / name / path, persistent.locate(path)
        if os.path.lexists(own):
            broken.append(BrokenLink(path, data, own, is_file=own.is_file()))
        elif persistent.has_data(path):
            broken.append(BrokenLink(path, data, None))
    return broken


def list_newest_saves(store: FolderStore, name: str, paths: Sequence[PurePath]) -> list[PurePath]:
    """Return the `paths` at which the folder `name` has a file that `collect_saves` makes the data."""
    persistent = PersistentPaths(store)
    return [
        path
        for path in list_saves(store, name, paths)
        if _is_newest(store.root / name / path, persistent.locate(path))
    ]


def list_outdated_saves(store: FolderStore, name: str, paths: Sequence[PurePath]) -> list[PurePath]:
    """Return the `paths` at which the folder `name` has a save, and another folder has a later one."""
    return [
        path
        for path in list_saves(store, name, paths)
        if any(
            list_saves(store, other, [path])
            and not _is_newest(store.root / name / path, store.root / other / path)
            for other in store.list_names()
        )
    ]


def collect_saves(store: FolderStore, name: str, paths: Sequence[PurePath]) -> None:
    """Bring the data at `paths` up to date with the folder `name`, in which a program may run."""
    for path in list_newest_saves(store, name, paths):
        _replace_file(store.root / name / path, PersistentPaths(store).locate(path))


def restore_links(store: FolderStore, name: str, paths: Sequence[PurePath]) -> None:
    """Link a folder's saved files again. They must have been collected or merged."""
    for path in list_saves(store, name, paths):
        PersistentPaths(store).swap_for_link(name, path)


def list_saves(store: FolderStore, name: str, paths: Sequence[PurePath]) -> list[PurePath]:
    """Return the `paths` at which a file that was saved by a rename has replaced the link."""
    persistent = PersistentPaths(store)
    linked = persistent.read_linked_paths(name) if store.has(name) else []
    return [
        path
        for path in paths
        if path in linked
        and persistent.has_own_copy(name, path)
        and WrittenFiles(store, name).is_written(path)
        and all(map(_is_single_file, (store.root / name / path, persistent.locate(path))))
    ]


def list_possible_saves(store: FolderStore, name: str, paths: Sequence[PurePath]) -> list[PurePath]:
    """Return the `paths` at which a folder has written a file of its own, which the program may save by a
    rename. Only for those that `list_saves` returns too is that certain.
    """
    files = {path: store.root / name / path for path in paths}
    return [
        path
        for path, file in files.items()
        if file.is_file()
        and not file.is_symlink()
        and _is_single_file(file)
        and WrittenFiles(store, name).is_written(path)
    ]


def _is_single_file(file: Path) -> bool:
    """Return False for a directory, and for a database that two sets of journals would corrupt."""
    if file.is_dir() or list_journals(file):
        return False

    with suppress(FileNotFoundError), file.open("rb") as contents:
        return contents.read(len(SQLITE_HEADER)) != SQLITE_HEADER
    return True


def _is_newest(file: Path, data: Path) -> bool:
    try:
        saved_at = file.stat().st_mtime_ns
    except FileNotFoundError:  # The program deletes the file before it saves it.
        return False

    # Two saves within one tick of the file system's clock have the same time.
    return not data.exists() or saved_at >= data.stat().st_mtime_ns


def _replace_file(source: Path, destination: Path) -> None:
    """Make `destination` a hard link to `source` in one step. It thus also gets later writes in place."""
    temporary = destination.with_name(f".{destination.name}.saved")
    temporary.unlink(missing_ok=True)

    with suppress(FileNotFoundError):
        os.link(source, temporary)
        temporary.replace(destination)

    # A rename does nothing if both names belong to one file.
    temporary.unlink(missing_ok=True)
