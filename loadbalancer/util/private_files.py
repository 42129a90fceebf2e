"""Atomic writes of files that only their owner can read, such as keys and saved state with secrets."""

import errno
import os
import shlex
from contextlib import suppress
from pathlib import Path

from loadbalancer.util.clock_and_random import new_rng

RESERVE_MARGIN = 64 * 1024
"""How many bytes `write_with_reserve` sets aside beyond the file's size, so that the file can still grow on a
full disk.
"""


def write_atomically(file: Path, data: bytes) -> None:
    """Write a file atomically: readers see either the old or the new data, even after a power failure.

    The parent directory is created if necessary.

    Raises:
        OSError: The file cannot be written and is unchanged.
    """
    make_folder(file.parent)
    temp_file = file.with_name(f".{file.name}.new")
    temp_file.unlink(missing_ok=True)  # A killed process may have left one behind.
    descriptor = os.open(temp_file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(descriptor, "wb") as stream:
            stream.write(data)
            stream.flush()
            os.fsync(descriptor)  # Otherwise a crash could leave an empty file after the rename.
        temp_file.replace(file)
    except OSError:
        temp_file.unlink(missing_ok=True)
        raise


def write_with_reserve(file: Path, data: bytes) -> None:
    """Write a file atomically, and set disk space aside so that the next write succeeds even on a full disk.

    The space is held by a hidden `.NAME.reserve` file, which is deleted when a write runs out of space. Empty
    `data` deletes both files.
    """
    reserve = file.with_name(f".{file.name}.reserve")
    if not data:
        file.unlink(missing_ok=True)
        reserve.unlink(missing_ok=True)
        return
    try:
        write_atomically(file, data)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        reserve.unlink(missing_ok=True)
        write_atomically(file, data)
    with suppress(OSError):  # The replaced file has just freed about as much as the reserve needs.
        descriptor = os.open(reserve, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        try:
            # Random bytes take up space even if the file system compresses.
            os.write(
                descriptor,
                new_rng().randbytes(max(0, len(data) + RESERVE_MARGIN - os.fstat(descriptor).st_size)),
            )
        finally:
            os.close(descriptor)


def make_folder(folder: Path) -> None:
    """Create a directory and its missing parents with owner-only permissions. May raise `OSError`."""
    missing = [parent for parent in reversed(folder.parents) if not parent.exists()]
    for path in (*missing, folder):
        path.mkdir(mode=0o700, exist_ok=True)


def explain_file_error(file: Path, error: OSError) -> str:
    """Return a message for an error on a file that the load balancer manages. If access was denied because
    another user owns the file or a parent directory, the message includes a command that fixes this.
    """
    if not isinstance(error, PermissionError):
        return error.strerror or str(error)
    reason = explain_permission_error(error)
    for path in (file, *file.parents):
        try:
            owner = path.stat().st_uid
        except OSError:
            continue
        if owner == os.geteuid():
            break
        folder = shlex.quote(str(file.parent))
        fix = f"chown -R {os.geteuid()} {folder}"
        if path in file.parent.parents:  # This may be a system directory, whose owner must not change.
            fix = f"mkdir -p {folder} && {fix}"
            if not os.access(path, os.X_OK):
                fix += f" && chmod o+x {shlex.quote(str(path))}"
        return f"{reason}; {path} belongs to {_format_user(owner)}. To fix this, run as root: {fix}"
    return reason


def explain_permission_error(error: PermissionError) -> str:
    """Return a message for a permission error that names the user running this process. In a container, that
    user is often not the expected one.
    """
    return f"{error.strerror} for {_format_user(os.geteuid())}, the user that runs the load balancer"


def _format_user(uid: int) -> str:
    import pwd  # `deploy --folder` imports this module, and must not depend on Unix.

    try:
        return f"{pwd.getpwuid(uid).pw_name} (uid {uid})"
    except KeyError:
        return f"uid {uid}"
