"""The freeze guard: a small process that stops some process trees, and continues them when its input ends.

The input also ends if the load balancer is killed, so nothing stays frozen then. The shim does not do this
job, because a running shim is not upgraded with the load balancer.

The arguments are the seconds after which the guard gives up, and the IDs of the trees' session leaders. It
prints a line once everything has stopped. It imports only the standard library, so that it starts quickly.
"""

import os
import select
import signal
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import NamedTuple

POLL_SECONDS = 0.002

THAWED_EARLY = 3
"""The exit status if the processes were continued before the input ended."""


class ProcessStatus(NamedTuple):
    """A process, with the state of its main thread as `ps` shows it."""

    pid: int
    state: str
    parent: int
    session: int


def list_trees(leaders: Collection[int]) -> list[ProcessStatus]:
    """Return the processes in the sessions of `leaders`, and all their descendants.

    A signal to a process group is not enough, because each child of PostgreSQL has a session of its own.
    """
    members: dict[int, ProcessStatus] = {}
    others = list(_iter_processes())
    while found := [process for process in others if process.session in leaders or process.parent in members]:
        members.update((process.pid, process) for process in found)
        others = [process for process in others if process.pid not in members]
    return list(members.values())


def continue_trees(leaders: Collection[int]) -> None:
    """Continue the stopped processes of a guard that was killed."""
    for process in reversed(list_trees(leaders)):
        if process.state == "T":
            _send(process.pid, signal.SIGCONT)


def _stop_trees(leaders: Collection[int], stopped: list[int]) -> None:
    """Stop the processes, and add them to `stopped`. One that somebody else has stopped is left alone.

    A parent stops before its children. It can then start no further child, and does not see that one has
    stopped, which a shell would take for Ctrl-Z.
    """
    seen: set[int] = set()
    while new := {process.pid: process for process in list_trees(leaders) if process.pid not in seen}:
        parents = [process for process in new.values() if process.parent not in new]
        seen.update(process.pid for process in parents)

        signalled = []
        for process in parents:
            if process.state != "T":
                stopped.append(process.pid)
                if _send(process.pid, signal.SIGSTOP):
                    signalled.append(process.pid)

        # A thread finishes its write before it stops.
        for pid in signalled:
            while _is_running(pid):
                if select.select([sys.stdin], [], [], POLL_SECONDS)[0]:
                    raise SystemExit(THAWED_EARLY)


def _iter_processes() -> Iterator[ProcessStatus]:
    if not os.path.exists("/proc/self"):
        # The `ps` of macOS shows no session. A session leader also leads a process group.
        with os.popen("ps -A -o pid= -o stat= -o ppid= -o pgid=") as lines:  # noqa: S605, S607
            for pid, state, parent, group in map(str.split, lines):
                yield ProcessStatus(int(pid), state[0], int(parent), int(group))
        return

    for name in filter(str.isdigit, os.listdir("/proc")):
        if fields := _read_stat(f"/proc/{name}"):
            yield ProcessStatus(int(name), fields[0], int(fields[1]), int(fields[3]))


def _is_running(pid: int) -> bool:
    states = []
    if os.path.exists("/proc/self"):
        with suppress(OSError):
            for thread in os.listdir(f"/proc/{pid}/task"):
                states += _read_stat(f"/proc/{pid}/task/{thread}")[:1]
    else:
        states = [process.state for process in _iter_processes() if process.pid == pid]
    return any(state not in "TtZX" for state in states)


def _read_stat(directory: str) -> list[str]:
    """Return the fields of a `stat` file from the state on, or an empty list if the process is gone."""
    try:
        with open(f"{directory}/stat", "rb") as stat:
            return stat.read().rpartition(b")")[2].decode().split()
    except OSError:
        return []


def _send(pid: int, number: int) -> bool:
    try:
        os.kill(pid, number)
    except (ProcessLookupError, PermissionError):
        return False
    return True


def main() -> None:
    seconds = float(sys.argv[1])
    leaders = set(map(int, sys.argv[2:]))

    endings = (signal.SIGALRM, signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
    for number in endings:
        signal.signal(number, lambda *_: sys.exit(THAWED_EARLY))
    signal.setitimer(signal.ITIMER_REAL, seconds)

    stopped: list[int] = []
    try:
        _stop_trees(leaders, stopped)
        with suppress(BrokenPipeError):
            os.write(sys.stdout.fileno(), b"frozen\n")
        sys.stdin.buffer.read()
    finally:
        signal.pthread_sigmask(signal.SIG_BLOCK, endings)
        for pid in reversed(stopped):
            _send(pid, signal.SIGCONT)


if __name__ == "__main__":
    main()
