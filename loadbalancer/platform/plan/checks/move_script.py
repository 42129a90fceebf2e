"""Generates the shell scripts with which a user moves data into a directory or a volume. No I/O."""

import shlex
from collections.abc import Collection, Mapping
from pathlib import PurePath

from loadbalancer.fleet.model.container_data import MOVE_DIRECTORY, MOVE_RECORD

UPLOAD_DIRECTORY = "uploads"
"""The directory into which a user is advised to move the uploads that lie beside it in a version folder."""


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


def format_upload_move(suffixes: Mapping[PurePath, Collection[str]]) -> str:
    """Return a shell script that moves the files with these suffixes, by directory, into `UPLOAD_DIRECTORY`.

    A link replaces each file, so that the running version still finds it, also after a rollback. If the new
    place has a file of that name, `ln` fails, and both stay.
    """
    name = UPLOAD_DIRECTORY
    move = f'[ -L "$f" ] || {{ mv -n "$f" {name}/; ln -s "{name}/$f" .; }} || exit'

    steps = []
    for directory, endings in suffixes.items():
        files = " ".join(f"./*{shlex.quote(suffix)}" for suffix in endings)
        start = shlex.quote(f"./{directory}")
        steps.append(f"(cd {start} && mkdir -p {name} && for f in {files}; do {move}; done)")
    return " && ".join(steps)


def format_copy(container: str, directory: PurePath, source: str, patterns: Collection[str] = ()) -> str:
    """Return a command that copies a container's directory into a volume or a directory of the host.

    The files keep their owners. One that is in the way gets a suffix such as `.~1~`.

    Args:
        patterns: Selects files of the directory, as in a shell. By default, all are copied.
    """
    extract = "tar -xC /to --numeric-owner --backup=numbered"
    if patterns:
        # The directory itself gives the volume its owner, without which the program could not write there.
        names = (shlex.quote(f"./{''.join(shlex.split(pattern))}") for pattern in patterns)
        extract += f" --no-recursion ./ --wildcards --no-wildcards-match-slash {' '.join(names)}"

    origin, mount = shlex.quote(f"{container}:{directory}/."), shlex.quote(f"{source}:/to")
    return f"docker cp {origin} - | docker run --rm -i -v {mount} debian:trixie-slim {extract}"
