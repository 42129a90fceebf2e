"""Generates the shell script with which a user moves data files into a directory. No I/O."""

import shlex
from collections.abc import Collection
from pathlib import PurePath


def format_move(parent: PurePath, patterns: Collection[str], name: str) -> str:
    """Return a shell script that moves the files which match `patterns` from `parent` into `parent / name`.

    The script never merges, because a journal would corrupt another database. It refuses if the new place
    already has such files, as after a rollback, when the earlier version writes to the old place again.
    """
    files = " ".join(patterns)
    existing = " ".join(f"{name}/{pattern}" for pattern in patterns)

    # `grep` prints the files that are in the way.
    steps = [f"cd {shlex.quote(str(parent))}"] if parent != PurePath() else []
    steps += [
        f'! ls -d {existing} 2>/dev/null | sed "s/$/ exists, so nothing was moved/" | grep . >&2',
        f"mkdir -p {name}",
        f"mv {files} {name}/",
    ]

    # Even a heartbeat can make the running program create an empty database in the old place. Uploads,
    # whose patterns start with `*`, are written only by visitors.
    if named := [f"{name}/{pattern}" for pattern in patterns if not pattern.startswith("*")]:
        steps.append(f"ln -sf {' '.join(named)} .")
    return " && ".join(steps)
