"""Swaps the files of two version folders, a whole directory at a time where that is safe.

Each swap is atomic, so both folders have every path at every moment, also after a power failure.
"""

import errno
import os
from collections.abc import Collection

from loadbalancer.artifacts.disk import flush_files
from loadbalancer.artifacts.manifest import list_parents
from loadbalancer.util.libc import exchange_paths

_REFUSED_ERRNOS = (
    errno.EINVAL,
    errno.ENOSYS,
    errno.EOPNOTSUPP,
    errno.EXDEV,
    errno.EPERM,
    errno.EACCES,
    errno.ENOENT,
)
"""The system cannot swap paths, or a program has protected or removed the directory."""


def exchange_files(
    old: str, new: str, files: Collection[str], created_at: int, open_paths: Collection[str]
) -> dict[str, bool]:
    """Swap files between the folders `old` and `new`. This blocks, and may raise `OSError`.

    Args:
        files: Relative paths that are regular files in both folders, and lead through no symlink.
        created_at: When `old` was complete, in nanoseconds on the clock of the file system.
        open_paths: The absolute paths in `old` that a process has open.

    Returns:
        For each file that was swapped, whether it went with its directory, and so has kept its change time.
    """
    directories = list_parents(files)

    # Each key can be swapped as a whole, and its value has the files in it. Children come before parents.
    parts = {path: [path] for path in files}
    for directory in reversed(directories):
        if f"{old}/{directory}" not in open_paths and _is_like(
            f"{old}/{directory}", f"{new}/{directory}", created_at
        ):
            children = [f"{directory}/{name}" for name in os.listdir(f"{old}/{directory}")]
            if all(map(parts.__contains__, children)):
                parts[directory] = [path for child in children for path in parts.pop(child)]

    # The old folder must stay whole, so what it gets has to be on the disk first.
    flush_files([new, *(f"{new}/{directory}" for directory in directories)])

    swapped = {}
    for part, paths in parts.items():
        try:
            exchange_paths(f"{old}/{part}", f"{new}/{part}")
        except OSError as error:
            if error.errno not in _REFUSED_ERRNOS:
                raise
        else:
            swapped.update(dict.fromkeys(paths, part != paths[0]))

    # If a power failure undid only the old folder's part of a swap, both folders would have the same file.
    parents = {part.rpartition("/")[0] for part, paths in parts.items() if paths[0] in swapped}
    flush_files([f"{folder}/{parent}" for parent in parents for folder in (old, new)])
    return swapped


def _is_like(old: str, new: str, created_at: int) -> bool:
    """Return whether no program has changed the directory `old`, and it has the mode and names of `new`."""
    status = os.lstat(old)
    if status.st_ctime_ns >= created_at or status.st_mode != os.lstat(new).st_mode:
        return False
    return set(os.listdir(old)) == set(os.listdir(new))
