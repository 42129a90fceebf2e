"""The descriptors that a load balancer inherits from the one that it replaces. This module has few imports,
because it is needed before the port is opened.
"""

import json
import os
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache

from loadbalancer import __version__

INHERITANCE_VARIABLE = "LOADBALANCER_HOT_RESTART"
"""The environment variable with the numbers of the descriptors and the old process's release, as JSON."""


@dataclass(frozen=True, slots=True)
class InheritedDescriptors:
    """What the new process gets from the old one.

    Args:
        channel: The connection to the old process.
        relay: The connection to the first process. See `relay`.
        sockets: The old process's listening sockets.
        stderr: The descriptor of the real standard error. Until `restore_stderr` is called, errors go to the
            file `report` instead, whose last line tells the old process why the new one has failed.
        release: The version of the old program, or "" if it is 1.14.0 or earlier.
    """

    channel: socket.socket
    relay: socket.socket
    sockets: Sequence[socket.socket]
    stderr: int
    report: int
    release: str = ""

    def restore_stderr(self) -> None:
        sys.stderr.flush()
        os.dup2(self.stderr, sys.stderr.fileno())
        os.close(self.stderr)

    def report_failure(self, reason: str) -> None:
        with suppress(OSError):
            os.write(self.report, f"{' '.join(reason.splitlines())}\n".encode(errors="replace"))


def describe_inheritance(channel: int, relay: int, sockets: Sequence[int], stderr: int) -> str:
    """Return the value of `INHERITANCE_VARIABLE`."""
    descriptors = {"channel": channel, "relay": relay, "sockets": sockets, "stderr": stderr}
    return json.dumps({**descriptors, "release": __version__})


@cache
def get_inheritance() -> InheritedDescriptors | None:
    """Return what this process has inherited, or None if no hot restart has started it."""
    text = os.environ.pop(INHERITANCE_VARIABLE, "")  # Replicas must not see it.
    if not text:
        return None
    fds = json.loads(text)
    for fd in (fds["channel"], fds["relay"], fds["stderr"], *fds["sockets"]):
        os.set_inheritable(fd, False)
    return InheritedDescriptors(
        channel=socket.socket(fileno=fds["channel"]),
        relay=socket.socket(fileno=fds["relay"]),
        sockets=[socket.socket(fileno=fd) for fd in fds["sockets"]],
        stderr=fds["stderr"],
        report=os.dup(sys.stderr.fileno()),
        release=fds.get("release", ""),
    )


def get_inherited_sockets() -> Sequence[socket.socket]:
    inheritance = get_inheritance()
    return inheritance.sockets if inheritance else ()
