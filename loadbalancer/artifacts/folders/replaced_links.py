"""Keeps the persistent files that a program saves by renaming a new file over the old one.

Such a save replaces the link in the version folder, and so never reaches the data. The newest save therefore
becomes the data whenever that is about to be read from elsewhere, and the link returns once the folder is
idle. All functions block, and may raise `OSError` or `BackendError`.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path, PurePath

from loadbalancer.artifacts.folders.file_kinds import SQLITE_HEADER, list_journals
from loadbalancer.artifacts.folders.persistent_paths import PersistentPaths
from loadbalancer.artifacts.folders.store import FolderStore
from loadbalancer.artifacts.folders.written_files import WrittenFiles
from loadbalancer.config.values.data_paths import FILE_PREFIX


def list_newest_saves(store: FolderStore, name: str, paths: Sequence[PurePath]) -> list[PurePath]:
    """Return the `paths` at which the folder `name` has a file that `collect_saves` makes the data."""
    persistent = PersistentPaths(store)
    return [
        path
        for path in _list_replaced(store, name, paths)
        if _is_newest(store.root / name / path, persistent.locate(path))
    ]


def collect_saves(store: FolderStore, name: str, paths: Sequence[PurePath]) -> None:
    """Bring the data at `paths` up to date with the folder `name`, in which a program may run."""
    for path in list_newest_saves(store, name, paths):
        _replace_file(store.root / name / path, PersistentPaths(store).locate(path))


def restore_links(store: FolderStore, name: str, paths: Sequence[PurePath]) -> None:
    """Link the saved files of an idle folder again. They must have been collected or merged."""
    for path in _list_replaced(store, name, paths):
        (store.root / name / path).unlink()
        PersistentPaths(store).link(name, [f"{FILE_PREFIX}{path}"], may_replace=False)


def _list_replaced(store: FolderStore, name: str, paths: Sequence[PurePath]) -> list[PurePath]:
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
