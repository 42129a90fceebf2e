"""Keeps the paths of `persist` across the version folders of a service.

    persistent/PATH     the data, or a link to the version folder that holds it
    persistent.json     the configured paths
    NAME/PATH           a link to persistent/PATH
    NAME.linked         the paths that have been linked in the folder NAME
    NAME.pinned         exists if the folder NAME holds data, so that it is never removed

Existing data is never copied or moved, because a replica may be writing to it. A copy would miss the later
writes. After a move, old and new SQLite connections would use different journals, which corrupts the
database. All links are relative, so the whole directory can be moved or restored elsewhere.
"""

import filecmp
import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from loadbalancer.artifacts.folder_store import PERSISTENT_DIRECTORY, FolderStore
from loadbalancer.error_codes import ErrorCode
from loadbalancer.errors import BackendError
from loadbalancer.util import private_files
from loadbalancer.util.clock_and_random import new_token

REPLACED_DIRECTORY = ".replaced-by-persist"
"""The directory in a version folder that keeps what a link has replaced."""


class PersistentPaths:
    """The persistent paths of one service. All methods block, and may raise `OSError` or `BackendError`."""

    def __init__(self, store: FolderStore) -> None:
        self._store = store
        self._data = store.root / PERSISTENT_DIRECTORY
        self._list_file = self._data.with_suffix(".json")

    @property
    def exists(self) -> bool:
        """Whether the service has ever had a persistent path."""
        return self._data.exists()

    def read_paths(self) -> list[str]:
        return _read_list(self._list_file)

    def write_paths(self, paths: Sequence[str]) -> None:
        if not self.exists:
            private_files.make_folder(self._store.root)
            self._data.mkdir()
        private_files.write_atomically(self._list_file, json.dumps(paths).encode())

    def link(self, name: str, paths: Sequence[str], *, may_replace: bool) -> None:
        """Make `paths` in a version folder lead to the data. The first folder that has a path provides it.

        Args:
            may_replace: Whether to move the folder's own copy aside. Pass False while a program runs there.
        """
        linked = {*self.read_linked_paths(name)}
        for path in paths:
            # If a program has replaced a link, its file is newer than the data. The plan reports that.
            self._link_path(name, path, may_replace=may_replace and path not in linked)
        if added := {path for path in paths if self._is_linked(name, path)} - linked:
            private_files.write_atomically(
                self._get_record(name), json.dumps(sorted(linked | added)).encode()
            )

    def read_linked_paths(self, name: str) -> list[str]:
        return _read_list(self._get_record(name))

    def _get_record(self, name: str) -> Path:
        return self._store.root / f"{name}.linked"

    def find_data(self, current: str, path: str) -> Path | None:
        """Return the data of `path`. Until the path is linked, the folder `current` has it, if any."""
        places = [self._data, self._store.root / current] if current else [self._data]
        return next((place / path for place in places if (place / path).exists()), None)

    def differs_from_data(self, name: str, path: str, data: Path | None) -> bool:
        """Return whether a version folder's own copy of `path` has a file that `data` lacks or differs in."""
        folder = self._store.root / name
        own = folder / REPLACED_DIRECTORY / path if self._is_linked(name, path) else folder / path
        # The pattern skips placeholders such as `.gitkeep`.
        for file in filter(Path.is_file, own.rglob("[!.]*") if own.is_dir() else [own]):
            kept = data / file.relative_to(own) if data else None
            if not (kept and kept.is_file() and filecmp.cmp(file, kept, shallow=False)):
                return True
        return False

    def locate(self, path: str) -> Path:
        """Return where the data of a persistent path is, or would be."""
        return (self._data / path).resolve()

    def list_linked(self, name: str, held: Sequence[str] = ()) -> list[str]:
        """Return the configured or `held` paths at which a version folder has the data or a link to it."""
        return [path for path in (*self.read_paths(), *held) if self._is_linked(name, path)]

    def has_own_copy(self, name: str, path: str) -> bool:
        """Return whether a version folder has something else at `path` than the data that exists for it."""
        have_both = (self._data / path).exists() and (self._store.root / name / path).exists()
        return have_both and not self._is_linked(name, path)

    def _is_linked(self, name: str, path: str) -> bool:
        return os.path.realpath(self._store.root / name / path) == os.path.realpath(self._data / path)

    def _link_path(self, name: str, path: str, *, may_replace: bool) -> None:
        folder = self._store.root / name
        own = folder / path
        data = self._data / path
        if data.is_symlink() and not data.resolve().parent.exists():
            raise BackendError(
                f"persist: {data.resolve()} is missing; restore it, or delete {data} to start without it",
                code=ErrorCode.FOLDER_NOT_FOUND,
            )
        if not self._is_linked(name, path):
            if not own.parent.resolve().is_relative_to(folder):
                raise BackendError(
                    f"persist: {path} is below a link that leaves the folder; remove it from persist",
                    code=ErrorCode.INVALID_OPTION,
                )
            data.parent.mkdir(parents=True, exist_ok=True)
            own.parent.mkdir(parents=True, exist_ok=True)
            try:
                _make_link(own, data)  # A check beforehand could miss a file that a replica is creating.
            except FileExistsError:
                if not os.path.lexists(data):
                    self._store.pin(name)
                    _make_link(data, own)
                elif may_replace:
                    replaced = folder / REPLACED_DIRECTORY / path
                    replaced.parent.mkdir(parents=True, exist_ok=True)
                    own.rename(replaced)
                    _make_link(own, data)
        # A program can create a file through a dangling link, but not a directory.
        if path.endswith("/") or is_assumed_directory(path):
            with suppress(FileExistsError):
                data.mkdir(parents=True)


def is_assumed_directory(path: str) -> bool:
    """Return whether a missing path becomes a directory only because its name has no extension."""
    return not (path.endswith("/") or Path(path).suffix)


def choose_archive_path(root: Path) -> Path | None:
    """Return where to move a deleted service's folders, or None if they hold no persistent data. If they
    stayed, the next service of that name would get the data.
    """
    if not (root / PERSISTENT_DIRECTORY).is_dir():
        return None
    return root.with_name(f"kept-{new_token(4)}-{root.stem}")


def _make_link(link: Path, target: Path) -> None:
    link.symlink_to(os.path.relpath(target, link.parent.resolve()))


def _read_list(file: Path) -> list[str]:
    try:
        return [*json.loads(file.read_bytes())]
    except FileNotFoundError:
        return []
    except (ValueError, TypeError):
        raise BackendError(
            f"{file} is corrupted; delete it, and deploy again", code=ErrorCode.STATE_CORRUPTED
        ) from None
