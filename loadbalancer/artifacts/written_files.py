"""Finds the files that an application has written into its version folder, which the next folder lacks."""

import os
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path, PurePath

from loadbalancer.artifacts import file_kinds
from loadbalancer.artifacts.file_kinds import FileKind
from loadbalancer.artifacts.file_selection import EXCLUDED_FOLDER_MARKERS
from loadbalancer.artifacts.folder_store import FolderStore
from loadbalancer.artifacts.persistent_paths import REPLACED_DIRECTORY
from loadbalancer.config.data_paths import FILE_PREFIX, PersistentPath, is_covered, is_disposable


@dataclass(frozen=True, slots=True)
class WrittenPaths:
    """What an application has written outside its persistent paths, as sorted entries for `persist`.

    Args:
        data: The databases and uploads.
        unknown: The paths that look neither like data nor like generated files.
    """

    data: tuple[str, ...] = ()
    unknown: tuple[str, ...] = ()


class WrittenFiles:
    """The files of one version folder. All methods block, and may raise `OSError`."""

    def __init__(self, store: FolderStore, name: str) -> None:
        self._store = store
        self._name = name
        self._folder = store.root / name
        self._uploaded = {PurePath(entry.path): entry for entry in store.read_entries(name)}
        self._built_at = store.read_build_time(name)

    def is_uploaded(self, path: PurePath) -> bool:
        """Return whether a file is still as it was uploaded."""
        return path in self._uploaded and self._store.is_unchanged(self._name, self._uploaded[path])

    def is_written(self, path: PurePath) -> bool:
        """Return whether a file was created or changed after the folder's build."""
        try:
            return (self._folder / path).lstat().st_mtime_ns > self._built_at and not self.is_uploaded(path)
        except FileNotFoundError:  # The application is running.
            return False

    def list_paths(
        self, skipped: Collection[PurePath], disposable: Collection[str], static: Collection[PurePath]
    ) -> WrittenPaths:
        """Return the entries with which `persist` would keep the written files, except generated ones.

        Args:
            skipped: The paths that need no entry, because they are persistent.
            disposable: The entries of `disposable`.
            static: The directories of the version's static files.
        """
        # A placeholder such as `.gitkeep` does not make its directory a part of the code.
        code = [path for path in self._uploaded if not path.name.startswith(".")]
        code_directories = {parent for path in code for parent in path.parents}
        code_directories.update(parent for path in static for parent in (path, *path.parents))

        is_data: dict[PurePath, bool] = {}
        for file in self._walk(skipped):
            if not self.is_written(file):
                continue

            path = file_kinds.strip_journal_suffix(self._folder / file).relative_to(self._folder)
            if is_covered(path, skipped) or is_disposable(path, disposable):
                continue

            kind = file_kinds.classify_file(self._folder, path, is_static=is_covered(path, static))
            if kind is not FileKind.GENERATED:
                entry = _choose_entry(path, kind, code_directories, skipped)
                is_data[entry] = is_data.get(entry, False) or kind is not FileKind.UNKNOWN

        # `persist` refuses an entry that lies inside another one.
        outermost: dict[PurePath, bool] = {}
        for entry in sorted(is_data):
            outer = next((parent for parent in entry.parents if parent in outermost), entry)
            outermost[outer] = outermost.get(outer, False) or is_data[entry]

        entries = {path: format_entry(path, self._folder / path) for path in outermost}
        return WrittenPaths(
            data=tuple(entries[path] for path in outermost if outermost[path]),
            unknown=tuple(entries[path] for path in outermost if not outermost[path]),
        )

    def _walk(self, skipped: Collection[PurePath]) -> Iterator[PurePath]:
        """Yield the relative paths of the regular files, except those of dependencies and caches."""
        for parent, directories, files in os.walk(self._folder):
            relative = PurePath(parent).relative_to(self._folder)
            if relative.parts and not set(directories + files).isdisjoint(EXCLUDED_FOLDER_MARKERS):
                directories.clear()
                continue

            directories[:] = [
                name
                for name in directories
                if not (file_kinds.is_cache_directory(name) or name == REPLACED_DIRECTORY)
                and relative / name not in skipped
            ]
            for name in files:
                file = Path(parent, name)
                if file.is_file() and not file.is_symlink():
                    yield relative / name


def format_entry(path: PurePath, location: Path) -> str:
    """Return the entry of `persist` for `path`, which says whether `location` is a file or a directory."""
    text = os.fsencode(path).decode(errors="replace")
    if location.is_dir():
        return f"{text}/"
    if PersistentPath.parse(text).is_directory:
        return f"{FILE_PREFIX}{text}"
    return text


def _choose_entry(
    path: PurePath, kind: FileKind, code_directories: Collection[PurePath], skipped: Collection[PurePath]
) -> PurePath:
    """Return the path that `persist` should name in order to keep a written file."""
    # A directory that contains a persistent path cannot become persistent as a whole.
    directories = [
        directory
        for directory in reversed(path.parents[:-1])
        if not any(other.is_relative_to(directory) for other in skipped)
    ]

    for directory in directories:
        if directory not in code_directories:
            return directory

    # The next upload will have another name, so only its directory can keep it. That is worth hiding the
    # sample files that the code has there.
    if kind is FileKind.UPLOAD and directories:
        upload_directory = file_kinds.find_upload_directory(path)
        return upload_directory if upload_directory in directories else directories[-1]
    return path
