"""Generates the shell script with which a user moves data files into a directory. No I/O."""

import shlex
from collections.abc import Collection
from pathlib import PurePath

from loadbalancer.fleet.model.container_data import MOVE_DIRECTORY, MOVE_RECORD


def format_move(parent: PurePath, patterns: Collection[str]) -> str:
    """Return a shell script that moves the files which match `patterns` into `MOVE_DIRECTORY`.

    The script never merges, because a journal would corrupt another database. It refuses if the new place
    already has such files, as when the program has replaced a link by a file of its own.

    Args:
        parent: The absolute path of the directory that has the files.
    """
    name, files = MOVE_DIRECTORY, " ".join(patterns)
    existing = " ".join(f"{name}/{pattern}" for pattern in patterns)

    # `grep` prints the files that are in the way.
    steps = [
        f"cd {shlex.quote(str(parent))}",
        f'! ls -d {existing} 2>/dev/null | sed "s/$/ exists, so nothing was moved/" | grep . >&2',
        f"mkdir -p {name}/{MOVE_RECORD}",
        f"mv {files} {name}/",
    ]

    # Even a heartbeat can make the running program create an empty database in the old place. Uploads,
    # whose patterns start with `*`, are written only by visitors.
    if named := [f"{name}/{pattern}" for pattern in patterns if not pattern.startswith("*")]:
        steps.append(f"ln -sf {' '.join(named)} .")

    # Later containers of this program get their links from the record.
    absolute = " ".join(f"{shlex.quote(str(parent / name))}/{pattern}" for pattern in patterns)
    steps.append(f"ln -sf {absolute} {name}/{MOVE_RECORD}/")
    return " && ".join(steps)
