"""Keeps a service's persistent data out of the reach of its build command.

Builds clean up: they run `rm -rf var/*` or `git clean`, or empty an output directory. Through a link to a
directory, that would delete the live data. So a build gets an ordinary directory, and the link follows
afterwards.

Deleting a link to a file harms nothing. A persistent file is therefore linked during the build, and so is
each database in a persistent directory, because some builds migrate it. A link that the build has deleted or
replaced is restored.
"""

import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path, PurePath

from loadbalancer.artifacts.folders.file_kinds import has_database_suffix, is_database, strip_journal_suffix
from loadbalancer.artifacts.folders.persistent_paths import PersistentPaths, move_with_journals
from loadbalancer.artifacts.folders.store import FolderStore
from loadbalancer.artifacts.folders.written_files import WrittenFiles
from loadbalancer.config.values.data_paths import PersistentPath

MAX_DATABASE_DEPTH = 2
"""The levels of a persistent directory that are searched for databases. Uploads may fill many more."""


@dataclass(frozen=True, slots=True)
class BuildReport:
    """What a build has done at the persistent paths.

    Args:
        hidden: The files that it has written, and that the data now hides.
        databases: The persistent databases that it has opened or created.
    """

    hidden: Sequence[PurePath] = ()
    databases: Sequence[PurePath] = ()


class BuildIsolation:
    """One build in a folder in which nothing else runs. All methods block, and may raise `OSError` or
    `BackendError`.

    Args:
        entries: The value of `persist`.
    """

    def __init__(self, store: FolderStore, name: str, entries: Sequence[str]) -> None:
        self._store = store
        self._name = name
        self._entries = entries
        self._folder = store.root / name
        self._persistent = PersistentPaths(store)
        self._directories: list[PurePath] = []
        self._files: list[PurePath] = []
        """The persistent files, and the databases in the persistent directories."""
        self._missing: list[PurePath] = []
        """The persistent files that do not exist before the build."""
        self._opened: set[PurePath] = set()

    def begin(self) -> None:
        """Prepare the folder for the build."""
        # If the release command has failed, the build is repeated in a folder that has its links.
        for path in self._persistent.list_linked(self._name):
            if (self._folder / path).is_symlink():
                (self._folder / path).unlink()

        for text in self._entries:
            entry = PersistentPath.parse(text)
            self._persistent.check_inside(self._name, entry.path)
            existing = self._persistent.find_data(self._name, entry.path)
            if existing.is_dir() if existing else entry.is_directory:
                self._isolate_directory(entry.path)
            else:
                self._persistent.link(self._name, [text], may_replace=True, is_built=True)
                self._files.append(entry.path)

        self._missing = [path for path in self._files if not (self._persistent.directory / path).exists()]
        self._reset_access_times()

    @contextmanager
    def ignore_access(self) -> Iterator[None]:
        """Let the load balancer read the folder meanwhile, without that being taken for the build."""
        self._opened.update(filter(self._was_opened, self._files))
        try:
            yield
        finally:
            self._reset_access_times()

    def finish(self) -> BuildReport:
        """Link all persistent paths after a build that has succeeded."""
        opened = [path for path in self._files if path in self._opened or self._was_opened(path)]

        for directory in self._directories:
            for path in self._files:
                if path.is_relative_to(directory) and (self._folder / path).is_symlink():
                    (self._folder / path).unlink()
            opened += self._keep_new_databases(directory)

        hidden = list(self._find_hidden_files())
        self._persistent.link(self._name, self._entries, may_replace=True, is_built=True)
        databases = [path for path in opened if is_database(self._persistent.directory / path)]
        return BuildReport(hidden, databases)

    def _isolate_directory(self, directory: PurePath) -> None:
        self._directories.append(directory)
        with suppress(FileExistsError):
            (self._folder / directory).mkdir(parents=True)

        for path in _find_databases(self._persistent.directory, directory):
            if not self._persistent.is_linked(self._name, path):
                self._persistent.check_inside(self._name, path)
                self._persistent.replace_with_link(self._name, path)
            self._files.append(path)

    def _reset_access_times(self) -> None:
        # The kernel updates the access time of a link when a program follows it. The modification time of
        # the database would not tell the build from the replicas that are serving.
        for path in self._files:
            with suppress(FileNotFoundError):  # The build may be deleting the link.
                if (self._folder / path).is_symlink():
                    os.utime(self._folder / path, ns=(0, 0), follow_symlinks=False)

    def _was_opened(self, path: PurePath) -> bool:
        if path in self._missing:
            return (self._persistent.directory / path).exists()

        with suppress(FileNotFoundError, NotADirectoryError):
            status = (self._folder / path).lstat()
            return stat.S_ISLNK(status.st_mode) and status.st_atime_ns > 0
        return False

    def _keep_new_databases(self, directory: PurePath) -> list[PurePath]:
        """Add the databases that the build has created to the data, and return them."""
        written = WrittenFiles(self._store, self._name)
        created = []
        for path in list(_find_databases(self._folder, directory)):
            data = self._persistent.directory / path
            if os.path.lexists(data) or written.is_uploaded(path):
                continue

            # If there is no data yet, the whole directory is about to become the data.
            created.append(path)
            if (self._persistent.directory / directory).exists():
                move_with_journals(self._folder / path, data)
        return created

    def _find_hidden_files(self) -> Iterator[PurePath]:
        written = WrittenFiles(self._store, self._name)
        for text in self._entries:
            path = PersistentPath.parse(text).path
            data = self._persistent.directory / path
            if not data.exists() or self._persistent.is_linked(self._name, path):
                continue

            # The plan has already named the uploaded files.
            for file in self._persistent.find_hidden_files(self._name, path, data):
                is_journal = strip_journal_suffix(self._folder / file) != self._folder / file
                if not (is_journal or written.is_uploaded(file)):
                    yield file


def _find_databases(root: Path, directory: PurePath, depth: int = 1) -> Iterator[PurePath]:
    """Yield the databases in `root / directory`, relative to `root`."""
    with suppress(FileNotFoundError, NotADirectoryError), os.scandir(root / directory) as children:
        for child in children:
            path = directory / child.name
            if child.is_dir(follow_symlinks=False):
                if depth < MAX_DATABASE_DEPTH:
                    yield from _find_databases(root, path, depth + 1)
            elif has_database_suffix(path) and child.is_file():
                yield path
