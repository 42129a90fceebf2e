"""Asks about other processes on this machine."""

import os


def may_be_running(pid: int) -> bool:
    """Return whether a process with this ID exists, or True if there is no way to tell."""
    if os.name != "posix":  # On Windows, any signal would end the process.
        return True

    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return True
