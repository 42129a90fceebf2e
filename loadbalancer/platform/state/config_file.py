"""Names the file of the server's own services in the commands that a message suggests. No I/O."""

import os
from pathlib import Path

from loadbalancer.api.commands import Command
from loadbalancer.api.problems import Remedy
from loadbalancer.platform.state.service_list import DesiredServiceList, index_by_name

UNKNOWN_FILE = "FILE"

NO_FILE = os.devnull
"""`apply` adds a file to the options of `serve`, so this one applies only those."""


def find_config_file(state: DesiredServiceList, file: Path | None) -> str:
    """Return the argument with which `apply` gets the server's own services. `file` is that of `--config`."""
    own = index_by_name(entry for entry in state.wanted if not entry.project)

    # `apply` has sent another file, whose services the server's own would remove.
    if own != index_by_name(state.given.services):
        return UNKNOWN_FILE
    return str(file.absolute()) if file else NO_FILE


def advise_on_fix(file: str, advice: str = "fix the cause", *, is_project: bool = False) -> Remedy:
    """Return `advice`, and how to put the fix into effect, given the result of `find_config_file`."""
    if is_project:
        return Remedy(f"{advice}, then run in the project's directory", Command("up"))
    if file == NO_FILE:
        return Remedy(f"{advice}, then restart `serve`")
    return Remedy(f"{advice}, then send SIGHUP or run", Command("apply", [file]))
