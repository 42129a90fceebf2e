"""Keeps a service's persistent data out of the reach of its build command.

Builds clean up: they run `rm -rf var/*` or `git clean`, or empty an output directory. Through a link to a
directory, that would delete the live data. So a build gets an ordinary directory, and the link follows
afterwards. Builds also read: a site generator turns the stored posts into pages. The directory therefore has
a copy of the data, unless that is too large to make for every build.

Deleting a link to a file harms nothing. A persistent file is therefore linked during the build, and so is
each database in a persistent directory, because some builds migrate it. A link that the build has deleted or
replaced is restored.
"""

import filecmp
import os
import shutil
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

MAX_COPIED_BYTES = 256 * 1024 * 1024
MAX_COPIED_FILES = 10_000
"""The size of the largest persistent directory of which a build gets a copy."""


@dataclass(frozen=True, slots=True)
class BuildReport:
    """What a build has done at the persistent paths.

    Args:
        hidden: The files that it has written, and that the data now hides.
        databases: The persistent databases that it has opened or created.
        uncopied: The persistent directories that it has listed, although they were too large for a copy.
    """

    hidden: Sequence[PurePath] = ()
    databases: Sequence[PurePath] = ()
    uncopied: Sequence[PurePath] = ()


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
        self._copies: dict[Path, tuple[int, int]] = {}
        """The size and the modification time of each copy of a file of the data."""
        self._uncopied: list[PurePath] = []

    def begin(self) -> None:
        """Prepare the folder for the build."""
        # If the release command has failed, the build is repeated in a folder that has its links.
        # Remove each from the record first, or the build's output would look like data that has replaced it.
        for path in self._persistent.list_linked(self._name):
            if (self._folder / path).is_symlink():
                others = set(self._persistent.read_linked_paths(self._name)) - {path}
                self._persistent.write_linked_paths(self._name, others)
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
        self._opened.update(filter(self._was_opened, (*self._files, *self._uncopied)))
        try:
            yield
        finally:
            self._reset_access_times()

    def finish(self) -> BuildReport:
        """Link all persistent paths after a build that has succeeded."""
        opened = [path for path in self._files if path in self._opened or self._was_opened(path)]
        uncopied = [path for path in self._uncopied if path in self._opened or self._was_opened(path)]
        self.remove_copies()

        for directory in self._directories:
            for path in self._files:
                if path.is_relative_to(directory) and (self._folder / path).is_symlink():
                    (self._folder / path).unlink()
            opened += self._keep_new_databases(directory)

        hidden = list(self._find_hidden_files())
        self._persistent.link(self._name, self._entries, may_replace=True, is_built=True)
        databases = [path for path in opened if is_database(self._persistent.directory / path)]
        return BuildReport(hidden, databases, uncopied)

    def remove_copies(self) -> None:
        """Remove the copies that the build has not changed, which could later be taken for written files."""
        while self._copies:
            copy, state = self._copies.popitem()
            with suppress(FileNotFoundError, NotADirectoryError):
                if _describe_file(copy) == state and copy.resolve() == copy:
                    copy.unlink()

    def _isolate_directory(self, directory: PurePath) -> None:
        self._directories.append(directory)
        with suppress(FileExistsError):
            (self._folder / directory).mkdir(parents=True)

        for path in _find_databases(self._persistent.directory, directory):
            if not self._persistent.is_linked(self._name, path):
                self._persistent.check_inside(self._name, path)
                self._persistent.replace_with_link(self._name, path)
            self._files.append(path)

        files = self._list_data_files(directory)
        if files is None:
            self._uncopied.append(directory)
            return
        for path in files:
            with suppress(FileNotFoundError):  # A replica may have deleted the file since.
                self._copy_file(path)

    def _list_data_files(self, directory: PurePath) -> list[PurePath] | None:
        """Return the files of a persistent directory that have no link, or None if they are too many."""
        files: list[PurePath] = []
        size = 0
        for parent, _, names in os.walk(self._persistent.directory / directory):
            for name in names:
                file = Path(parent, name)
                if strip_journal_suffix(file).relative_to(self._persistent.directory) in self._files:
                    continue
                with suppress(FileNotFoundError):
                    if stat.S_ISREG((status := file.stat()).st_mode):
                        files.append(file.relative_to(self._persistent.directory))
                        size += status.st_size

            if len(files) > MAX_COPIED_FILES or size > MAX_COPIED_BYTES:
                return None
        return files

    def _copy_file(self, path: PurePath) -> None:
        data, copy = self._persistent.directory / path, self._folder / path
        self._persistent.check_inside(self._name, path)
        if copy.is_file() and filecmp.cmp(copy, data, shallow=False):
            return

        # The data wins over an uploaded file, as it does once the directory is linked.
        self._persistent.move_aside(self._name, path)
        with suppress(FileExistsError, NotADirectoryError):  # The upload has a file in place of a directory.
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(data, copy)
            self._copies[copy.resolve()] = _describe_file(copy)

    def _reset_access_times(self) -> None:
        # The kernel updates the access time of a link when a program follows it. The modification time of
        # the database would not tell the build from the replicas that are serving.
        for path in self._files:
            with suppress(FileNotFoundError):  # The build may be deleting the link.
                if (self._folder / path).is_symlink():
                    os.utime(self._folder / path, ns=(0, 0), follow_symlinks=False)

        # It does the same for a directory when a program lists it.
        for path in self._uncopied:
            with suppress(FileNotFoundError):
                os.utime(self._folder / path, ns=(0, 0), follow_symlinks=False)

    def _was_opened(self, path: PurePath) -> bool:
        if path in self._missing:
            return (self._persistent.directory / path).exists()

        with suppress(FileNotFoundError, NotADirectoryError):
            status = (self._folder / path).lstat()
            return (stat.S_ISLNK(status.st_mode) or path in self._uncopied) and status.st_atime_ns > 0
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


def _describe_file(file: Path) -> tuple[int, int]:
    status = file.lstat()
    return status.st_size, status.st_mtime_ns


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
