"""Finds the files that an application has written into its version folder, which the next folder lacks."""

import os
import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

from loadbalancer.artifacts.file_selection import EXCLUDED_FOLDER_MARKERS, EXCLUDED_NAMES
from loadbalancer.artifacts.folder_store import FolderStore
from loadbalancer.artifacts.persistent_paths import REPLACED_DIRECTORY

_IGNORED_NAMES = EXCLUDED_NAMES | {
    REPLACED_DIRECTORY,
    *("cache", "tmp", ".npm", ".next", ".nuxt", ".svelte-kit", "build", "dist", "staticfiles"),
}
"""Caches, and build output that a release command or a start script may produce."""

_IGNORED_SUFFIXES = (".pyc", ".pid", ".lock", ".egg-info")

_JOURNAL_SUFFIX = re.compile(r"(?<=[^/])-(wal|shm|journal)$")
"""A write to an SQLite database may so far have reached only one of these files."""


def list_written_paths(store: FolderStore, name: str, ignored: Collection[str]) -> list[str]:
    """Return the paths that were written since a folder was built. This blocks, and may raise `OSError`.

    A directory without uploaded files, other than a placeholder like `.gitkeep`, stands for its contents.
    """
    folder = store.root / name
    skipped = {*map(Path, ignored)}
    uploaded = {Path(entry.path): entry for entry in store.read_entries(name)}
    code_directories = {parent for path in uploaded if path.name[0] != "." for parent in path.parents}
    # A directory that contains a persistent path cannot become persistent as a whole.
    code_directories |= {parent for path in skipped for parent in path.parents}
    built_at = store.read_build_time(name)
    written = set()
    for path in _walk(folder, skipped):
        with suppress(FileNotFoundError):  # The application is running.
            if (folder / path).stat().st_mtime_ns <= built_at:
                continue
            if path in uploaded and store.is_unchanged(name, uploaded[path]):
                continue
            directories = [parent for parent in path.parents[:-1] if parent not in code_directories]
            written.add(directories[-1] if directories else Path(_JOURNAL_SUFFIX.sub("", str(path))))
    return sorted(os.fsencode(path).decode(errors="replace") for path in written)


def _walk(folder: Path, skipped: Collection[Path]) -> Iterator[Path]:
    """Yield the relative paths of the regular files that may be data."""

    def is_wanted(path: Path) -> bool:
        is_skipped = Path(_JOURNAL_SUFFIX.sub("", str(path))) in skipped
        return not (is_skipped or path.name in _IGNORED_NAMES or path.name.endswith(_IGNORED_SUFFIXES))

    for parent, directories, files in os.walk(folder):
        relative = Path(parent).relative_to(folder)
        if relative.parts and not {*directories, *files}.isdisjoint(EXCLUDED_FOLDER_MARKERS):
            directories.clear()
            continue
        directories[:] = [name for name in directories if is_wanted(relative / name)]
        for path in filter(is_wanted, map(relative.joinpath, files)):
            if not (folder / path).is_symlink() and (folder / path).is_file():
                yield path
